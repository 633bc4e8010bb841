"""Lays out the repository's Markdown files for mdBook: stage.py DIRECTORY.

mdBook needs a SUMMARY.md, and follows no link out of its source directory. So this script derives the navigation from
the lists in docs/README.md, and gives each linked source file or directory a plain page.
"""

import html
import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

CONTENTS = Path("docs/README.md")
IMAGES = {".gif", ".jpg", ".png", ".svg", ".webp"}
ENTRY = re.compile(r"( *)- \[([^]]+)\]\(([^)#:]+)\)")
# Matches code first, in order to skip what only looks like a link in it.
LINK = re.compile(r'(?P<ticks>`+).*?(?P=ticks)|((?<=\]\()|(?<=<img src="))(?![a-z]+:)(?P<path>[^)"#\s]+)', re.S)
# Shows links to files that only the site has. They are written as HTML, which the other link checks skip.
SITE_ONLY = re.compile(r"<!-- site only\n(.*?)-->", re.S)
# mdBook's highlighter lacks these languages, and would complain in the browser's console.
PLAIN_CODE = re.compile(r"(?<=```)(caddy|caddyfile|haproxy|hex|promql)\b.*")
SOURCE_PAGE = """<!doctype html>
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta name="color-scheme" content="light dark">
<link rel="icon" href="data:,">
<title>{path} - Ticketing</title>
<body style="font: 16px/1.5 sans-serif; max-width: 66em; margin: auto; padding: 1em; overflow-wrap: anywhere">
<a href="{home}">Ticketing documentation</a>
<h1 style="font-size: 1.2em">{path}</h1>
<pre style="font-size: 14px; overflow-x: auto; tab-size: 4">{body}</pre>
"""


class Site:
    def __init__(self, directory):
        self.directory = directory
        self.files = repository_files()
        self.titles = {CONTENTS: "Introduction"}
        self.sources = {}
        self.errors = []

    def stage(self):
        self.write("SUMMARY.md", "\n".join(self.navigation()))
        for pattern in "*.md", "docs/**/*.md", "clients/*/README.md":
            for page in sorted(set(Path().glob(pattern)) - set(self.titles)):
                self.errors.append(f"{page} is missing from the navigation; list it in {CONTENTS}")
        for page in self.titles:
            self.stage_page(page)

    def navigation(self):
        yield f"[{self.titles[CONTENTS]}](index.md)"
        for line in read(CONTENTS).splitlines():
            if line.startswith("## "):
                yield f"\n{line[1:]}\n"
            elif entry := ENTRY.match(line):
                indent, title, link = entry.groups()
                if page := self.resolve(CONTENTS, link):
                    yield from self.entries(indent, title, page)

    def entries(self, indent, title, page):
        self.titles[page] = title
        yield f"{indent}- [{title}]({location(page)})"
        for child in sorted(page.glob("*.md")):
            yield from self.entries(indent + "  ", read(child).partition("\n")[0].lstrip("# "), child)

    def stage_page(self, page):
        def rewrite(match):
            target = match["path"] and self.resolve(page, match["path"])
            if not target:
                return match[0]
            return relative(location(target) if target in self.titles else self.stage_source(target), location(page))

        if page.is_dir():
            text = "".join(f"- [{self.titles[child]}]({child.name})\n" for child in sorted(page.glob("*.md")))
        else:
            text = SITE_ONLY.sub(r"\1", LINK.sub(rewrite, read(page)))
            text = PLAIN_CODE.sub("text", text)
        self.write(location(page), text if text.startswith("# ") else f"# {self.titles[page]}\n\n{text}")

    def resolve(self, page, link):
        target = Path(os.path.normpath(page.parent / link))
        if target.exists() and not target.is_absolute() and ".." not in target.parts:
            return target
        self.errors.append(f"{page} links to {link}, which is not in the repository; correct the link")
        return None

    def stage_source(self, path):
        """Stages a file or directory that is not in the navigation, and returns its location."""
        if path not in self.sources:
            self.sources[path], content = self.render_source(path)
            self.write(self.sources[path], content)
        return self.sources[path]

    def render_source(self, path):
        # GitHub Pages omits hidden files, and mdBook rewrites any link that contains ".md".
        raw = Path(f"source/{path}".replace("/.", "/_").replace(".md", "_md"))
        page = Path(f"{raw}.html")
        if path.is_dir():
            children = {path / file.parts[len(path.parts)] for file in self.files if path in file.parents}
            body = "\n".join(
                f'<a href="{relative(self.stage_source(child), page)}">{child.name}{"/" * child.is_dir()}</a>'
                for child in sorted(children)
            )
        else:
            content = path.read_bytes()
            if path.suffix in IMAGES | {".json"} or b"\0" in content:
                return raw, content
            body = html.escape(content.decode(errors="replace"))
        return page, SOURCE_PAGE.format(path=path, home=relative("index.html", page), body=body)

    def write(self, name, content):
        file = self.directory / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(content.encode() if isinstance(content, str) else content)


def location(page):
    """A page's path in the book, whose root is docs/."""
    if page == Path("README.md"):
        return Path("overview.md")
    name = str(page / "README.md" if page.is_dir() else page)
    return Path(name.removeprefix("docs/").replace("README.md", "index.md").lower())


def repository_files():
    """The files that a directory's page may list, which excludes build output and local secrets."""
    with tempfile.TemporaryDirectory() as empty:
        command = ["git", "ls-files"]
        if not Path(".git").exists():
            subprocess.run(["git", "init", "--quiet", "--bare", empty], check=True)
            command = ["git", f"--git-dir={empty}", "--work-tree=.", "ls-files", "--others", "--exclude-standard"]
        names = subprocess.check_output([*command, "-z"], text=True).split("\0")
    return [file for file in map(Path, names) if file.is_file()]


def relative(target, page):
    return os.path.relpath(target, page.parent)


def read(file):
    return file.read_text(encoding="utf-8")


if __name__ == "__main__":
    site = Site(Path(sys.argv[1]))
    site.stage()
    sys.exit("\n".join(f"error: {error}" for error in dict.fromkeys(site.errors)) or None)
