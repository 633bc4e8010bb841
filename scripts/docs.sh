#!/usr/bin/env bash
# Builds the documentation site in $target/docs/site, and checks its links.
. scripts/common.sh

book=$target/docs
rm -rf "$book"
python3 scripts/docs/stage.py "$book/src"
cp scripts/docs/{book.toml,site.css} "$book"
# mdBook only warns about mistakes that hide text, such as a <placeholder> outside backticks.
if ! warnings=$(MDBOOK_LOG=warn mdbook build "$book" 2>&1) || [[ $warnings ]]; then
	fail "mdBook reported: $warnings"
fi
make --no-print-directory rustdoc
cp -r "$target/doc" "$book/site/rustdoc"

# Without --root-dir, lychee also refuses links that start with a slash, which would break below a path prefix.
# rustdoc checks our links in its pages. They also have anchors that need JavaScript, and text from dependencies.
cd "$book/site"
find . -path ./rustdoc -prune -o -name '*.html' -print |
	lychee --offline --include-fragments --index-files index.html --no-progress --files-from - ||
	fail 'the site has broken links; correct them in the Markdown files of the pages above'
echo "the site is at file://$PWD/index.html"
