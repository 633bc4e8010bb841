#!/usr/bin/env bash
# Builds the release files in $DIST; see docs/guide/installing.md. ONLY='part part' selects some of them.
# ARCH='x86_64 aarch64' selects the architectures of the archive and the package.
. scripts/common.sh
. scripts/dist-checks.sh

# The newest glibc that a tagged release may need. Building on Debian 12 meets it.
GLIBC_MAX=2.34
# Docker's default seccomp profile.
SECCOMP_MODULE=github.com/moby/profiles/seccomp@v0.3.0
# For the rooms' health checks in the image. The bundle in /etc/ssl would include the builder's private CAs.
PUBLIC_CAS=/usr/share/ca-certificates/mozilla
# The Java library's README links to it.
JAVA_EXAMPLE=src/test/java/example/SeatService.java

read -ra parts <<<"${ONLY:-archive deb image go java php python rust typescript}"
source=$PWD
dist=$(realpath -m "${DIST:-$target/dist}")
repository=$(sed -n 's/^repository = "\(.*\)"/\1/p' Cargo.toml)
native=$(uname -m)
read -ra architectures <<<"${ARCH:-$native}"
engine=$(command -v podman || echo docker)
umask 022

# Prints the commands that a part needs, each followed by its Debian package.
needs_of() {
	case $1 in
	archive | deb | image) echo cargo:rustup objcopy:binutils ;;&
	archive) ;;
	deb) echo dh:debhelper ;;
	image) echo "$engine:podman" go:golang dash:dash ;;
	go) echo zip:zip ;;
	java) echo mvn:maven javac:default-jdk-headless ;;
	php) echo composer:composer ;;
	python) echo python3:python3-venv ;;
	rust) echo cargo:rustup ;;
	typescript) echo npm:npm ;;
	*) fail "unknown part $1; choose from archive, deb, image, go, java, php, python, rust and typescript" ;;
	esac
}

# use_architecture ARCH: sets the names and the tools for the server's files.
use_architecture() {
	arch=$1 name=ticketing-$version-$1 triple=$1-unknown-linux-gnu
	case $arch in
	x86_64) debian_arch=amd64 ;;
	aarch64) debian_arch=arm64 ;;
	*) fail "unknown architecture $arch; set ARCH to x86_64, aarch64 or both" ;;
	esac
	cross='' emulator=()
	[[ $arch != "$native" ]] || return 0
	cross=$arch-linux-gnu-
	# The binary prints its own man pages. The variable keeps its loader from mixing in a multiarch glibc.
	emulator=("$(command -v "qemu-$arch" || echo "qemu-$arch-static")" -L "/usr/${cross%-}" -E "LD_LIBRARY_PATH=/usr/${cross%-}/lib")
}

check_cross_tools() {
	require "${cross}gcc" "gcc-${arch/_/-}-linux-gnu"
	[[ -f /usr/${cross%-}/lib/libc.so ]] || fail "the C library for $arch is missing; install libc6-dev-$debian_arch-cross"
	require "${emulator[0]}" qemu-user-static
	[[ -n ${BINARY:-} || -d $(rustc --print target-libdir --target "$triple") ]] ||
		fail "Rust's standard library for $arch is missing; run rustup target add $triple"
}

check_tag() {
	[[ $TAG == "v$version" ]] || fail "the tag $TAG does not match the version in Cargo.toml; tag v$version, or change the version"
	grep -qE "^## $version( |$)" CHANGELOG.md || fail "CHANGELOG.md has no section for $version"
	[[ -f tests/fixtures/$version.tar.gz ]] || fail "there are no fixtures for $version; run make fixtures"
	[[ -e .git && $(git tag --points-at HEAD --list "$TAG") && -z $(git status --porcelain) ]] ||
		fail "this is not a clean checkout of the tag $TAG"
	[[ -z ${BINARY:-}${LOADGEN:-} ]] || fail 'a tagged release is built from its source; omit BINARY and LOADGEN'
}

# glibc_version FILE...: the oldest glibc on which they all run.
glibc_version() { "${cross}objdump" -p "$@" | grep -o 'GLIBC_[0-9.]\+' | cut -d _ -f 2 | sort -V | tail -n 1; }

# stage_binary FILE NAME: installs it without its symbols, which go to $work/NAME.debug.
stage_binary() {
	local glibc
	[[ $("${cross}objdump" -f "$1") == *"file format elf64-"*"${arch/_/-}"* ]] ||
		fail "$1 is not a binary for $arch; set ARCH to its architecture"
	glibc=$(glibc_version "$1")
	echo "$2 needs glibc $glibc"
	[[ -z ${TAG:-} ]] || sort -CV <<<"$glibc"$'\n'"$GLIBC_MAX" || fail "a release must run on glibc $GLIBC_MAX; build it on Debian 12"
	if builder_paths "$1" "$source" "$target" >&2; then
		[[ -n ${BINARY:-} ]] || fail "$1 contains these paths of this machine; look for env! in the code, or extend cargo-release.sh"
		echo "warning: $1 contains the builder's paths; build it with make build" >&2
	fi
	"${cross}objcopy" --only-keep-debug "$1" "$work/$2.debug"
	"${cross}objcopy" --strip-all --remove-section .comment --add-gnu-debuglink "$work/$2.debug" "$1" "$work/$name/bin/$2"
}

# stage_shared DIR: the deployment, and the docs in the repository's layout, which keeps their links and paths valid.
stage_shared() {
	local docs=$1/doc/ticketing
	cp -r deploy/{Makefile,*.service,example.inventory,grafana,proxies,debian/*.toml} \
		src/gateway/src/rooms/page.html "$1/ticketing"
	install -D -t "$1/ticketing/alerts" deploy/alerts/ticketing.yml -m 644
	ln -s ../../ticketing "$docs/deploy"
	cp -r --parents -t "$docs" LICENSE-* {README,CONTRIBUTING,SECURITY}.md docs examples/shop/{*.py,*.txt,static} \
		clients/*/README.md clients/rust/src/sans_io/states.md "clients/java/$JAVA_EXAMPLE"
	cp CHANGELOG.md "$docs/NEWS.md"
	# Only contributors need the targets of the links that the last expression removes.
	find "$docs" -name '*.md' -exec sed -i -E -e 's|(\]\([./]*)CHANGELOG\.md|\1NEWS.md|g' \
		-e 's|/src/gateway/src/rooms/page\.html\)|/deploy/page.html)|g' \
		-e 's#\[([^][]*)\]\([./]*(src/README|tests/|checker/|drivers/)[^)]*\)#\1 (in the source)#g' {} +
	third_party_licenses >"$docs/THIRD-PARTY"
}

# Lays out the server's files in $work/$name, as under /usr or /usr/local.
stage_server() {
	local binary=${BINARY:-$target/${cross:+$triple/}release/ticketing} root=$work/$name reported loadgen
	loadgen=${LOADGEN:-$(dirname "$binary")/loadgen}
	[[ -z $cross ]] || export "CARGO_TARGET_${arch^^}_UNKNOWN_LINUX_GNU_LINKER=${cross}gcc"
	[[ -n ${BINARY:-} ]] || build_release --bin loadgen ${cross:+--target "$triple"}
	[[ -f $loadgen ]] || fail "$loadgen is missing; set LOADGEN to the loadgen that was built with $binary"
	reported=$("${emulator[@]}" "$(realpath "$binary")" --version | sed -n 1p) ||
		fail "cannot run $binary; give a ticketing binary for $arch, or set ARCH"
	[[ ${reported%+*} == "ticketing $version" ]] || fail "$binary is \"$reported\", but this is the source of ticketing $version"
	[[ $reported == *+* ]] || echo "warning: $binary names no commit; build it with make build, and without .git pass COMMIT=" >&2

	mkdir -p "$root"/{bin,libexec,lib/{systemd/system,sysusers.d}} \
		"$root"/share/{ticketing,doc/ticketing,bash-completion/completions,zsh/site-functions,fish/vendor_completions.d}
	stage_binary "$binary" ticketing
	stage_binary "$loadgen" ticketing-loadgen
	cp -r deploy/service "$root/libexec/ticketing"
	cp deploy/*.service "$root/lib/systemd/system"
	sed -i '/^Exec/s|/usr/|/usr/local/|' "$root"/lib/systemd/system/*
	cp deploy/debian/ticketing.sysusers "$root/lib/sysusers.d/ticketing.conf"
	stage_shared "$root/share"
	"${emulator[@]}" "$root/bin/ticketing" man --dir "$root/share/man/man1"
	"${emulator[@]}" "$root/bin/ticketing-loadgen" man --dir "$root/share/man/man1"
	"${emulator[@]}" "$root/bin/ticketing" completions bash >"$root/share/bash-completion/completions/ticketing"
	"${emulator[@]}" "$root/bin/ticketing" completions zsh >"$root/share/zsh/site-functions/_ticketing"
	"${emulator[@]}" "$root/bin/ticketing" completions fish >"$root/share/fish/vendor_completions.d/ticketing.fish"
	chmod -R u=rwX,go=rX "$root"
	check_links "$root"
}

# Prints the licenses of the code that is compiled into the binaries.
third_party_licenses() {
	local crate license manifest authors files
	echo 'The source of each crate is on crates.io, under its name and version.'
	cargo tree --locked --target "$triple" --package ticketing --package ticketing-loadgen --edges normal \
		--prefix none --format '{p}' | cut -d ' ' -f 1,2 >"$work/crates"
	cargo metadata --locked --format-version 1 --filter-platform "$triple" |
		jq -r '.packages[] | select(.source) | ["\(.name) v\(.version)", .license, .manifest_path, (.authors | join(", "))] | @tsv' |
		while IFS=$'\t' read -r crate license manifest authors; do
			grep -qxF "$crate" "$work/crates" || continue
			printf '\n==== %s: %s\n\n' "$crate" "$license"
			cd "${manifest%/*}"
			# Of the alternative licenses of liburing, which glommio bundles, this uses MIT.
			files=$(find . -maxdepth 2 -type f -regextype egrep -iregex '.*/(licen[cs]e|copying|notice)[^/]*' \
				! -path './liburing/COPYING*' -printf '%P\n' | sort)
			# Some crates only name their license.
			if ! grep -q '^[^/]\+$' <<<"$files"; then
				[[ $license =~ (^|OR )MIT($| OR) ]] || fail "$crate has no license file; add its text to third_party_licenses"
				sed "s|^Copyright.*|Copyright (c) ${authors:-The authors of $crate}|" "$source/LICENSE-MIT"
			fi
			xargs -r tail --verbose --lines +1 <<<"$files"
		done
	printf '\n==== uPlot: MIT\n\n' | cat - src/node/src/admin/uplot/LICENSE
}

pack() {
	tar --create --gzip --owner 0 --group 0 --sort name --file "$out/$1" "${@:2}"
}

# Each part runs in an empty directory, and writes to $out.
build_archive() {
	pack "$name-linux.tar.gz" -C "$work" "$name"
	pack "$name-linux-debug.tar.gz" -C "$work" ticketing{,-loadgen}.debug
}

build_deb() {
	local library
	mkdir package && cd package
	cp -r "$source/deploy/debian" "$work/$name/"{bin,libexec,share} .
	cp "$source"/deploy/*.service debian
	[[ -z $repository ]] || sed -i "1a Homepage: $repository" debian/control
	printf 'ticketing (%s) stable; urgency=medium\n\n  * See NEWS.md.\n\n -- %s  %s\n' \
		"$version" "$(sed -n 's/^Maintainer: //p' debian/control)" "$(date -R)" >debian/changelog
	# The metadata of a cross toolchain names its own packages, and the builder's glibc version.
	for library in 'libc 6' 'libm 6' 'ld-linux-aarch64 1' 'ld-linux-x86-64 2'; do
		echo "$library libc6 (>= $(glibc_version bin/*))"
	done >debian/shlibs.local
	echo 'libgcc_s 1 libgcc-s1' >>debian/shlibs.local
	DEB_BUILD_OPTIONS=nocheck DEB_RULES_REQUIRES_ROOT=no MAKEFLAGS=--silent CC=${cross}gcc \
		dpkg-architecture --force --host-arch "$debian_arch" --command debian/rules binary >/dev/null
	! grep '^Depends:.*\(-cross\|:\)' debian/ticketing/DEBIAN/control || fail 'add the new library to shlibs.local in build_deb'
	check_links debian/ticketing
	mv ../*.deb "$out"
}

build_image() {
	local profile
	mkdir -p root/usr/share data
	cp -r "$work/$name/bin" root/usr
	cp -r "$work/$name/share/"{doc,ticketing} root/usr/share
	check_links root
	# podman-compose runs every health check through a shell.
	install -D "$(command -v dash)" root/bin/sh
	mkdir -p root/etc/ssl/certs
	awk 1 "$PUBLIC_CAS"/*.crt >root/etc/ssl/certs/ca-certificates.crt
	# Use the libraries that the binary was linked against, so that the image needs no base.
	ldd root/{,usr/}bin/* | grep -oP '\s\K/\S*' | sort -u | xargs cp --parents --dereference -t root
	find /usr/share/doc/{ca-certificates,dash,libc6,libgcc-s1}/copyright -exec cp --parents -t root {} + || true
	"$engine" build --quiet --tag "localhost/ticketing:$version" --file "$source/deploy/container/Dockerfile" \
		--label "org.opencontainers.image.version=$(root/usr/bin/ticketing --version | cut -d ' ' -f 2)" \
		${repository:+--label "org.opencontainers.image.source=$repository"} .
	# Not compressed, because the Podman of Debian 12 fails to load that.
	"$engine" save "localhost/ticketing:$version" >"$out/$name-image.tar"
	sed "s/@VERSION@/$version/" "$source/deploy/container/compose.yaml" >"$out/compose.yaml"
	profile=$(go mod download -json "$SECCOMP_MODULE" | jq -r '.Dir // error(.Error)')/default.json
	jq '.syscalls += [{names: ["io_uring_setup", "io_uring_enter", "io_uring_register"], action: "SCMP_ACT_ALLOW"}]' \
		"$profile" >"$out/seccomp.json"
}

# detach_docs DIR: a library has none of the server's docs, so its pages name the installed files instead of linking.
detach_docs() {
	# shellcheck disable=SC2016
	find "$1" -name '*.md' -exec sed -i -zE \
		's#\[([^][]*)\]\((\.\./){2,}([^)]*)\)#\1 (`/usr/share/doc/ticketing/\3`)#g' {} +
	check_links "$1"
}

# stage_library LANGUAGE PATH...: copies these files of a library, its README and the licenses.
stage_library() {
	(cd "$source/clients/$1" && cp -r --parents -t "$OLDPWD" README.md "${@:2}")
	cp "$source"/LICENSE-* .
	detach_docs .
}

# A directory for GOPROXY=file://, as in https://go.dev/ref/mod#goproxy-protocol.
build_go() {
	local module versions
	module=$(sed -n 's/^module //p' "$source/clients/go/go.mod")
	versions=goproxy/$module/@v
	mkdir -p "$versions" "$module@v$version"
	cp "$source"/clients/go/{*.go,go.mod,go.sum,README.md} "$source"/LICENSE-* "$module@v$version"
	detach_docs "$module@v$version"
	zip -qrDX "$versions/v$version.zip" "$module@v$version"
	cp "$source/clients/go/go.mod" "$versions/v$version.mod"
	echo "{\"Version\": \"v$version\"}" >"$versions/v$version.info"
	echo "v$version" >"$versions/list"
	pack "ticketing-client-go-$version.tar.gz" goproxy
}

build_java() {
	stage_library java pom.xml src/main "$JAVA_EXAMPLE"
	install -D -m 644 -t src/main/resources/META-INF LICENSE-*
	mvn --batch-mode --quiet -Dmaven.test.skip package org.apache.maven.plugins:maven-source-plugin:3.3.1:jar-no-fork
	mv target/ticketing-client-"$version"{,-sources}.jar "$out"
}

build_php() {
	stage_library php composer.json src
	COMPOSER_ALLOW_SUPERUSER=1 composer archive --quiet --format tar.gz --dir "$out" --file "ticketing-client-php-$version"
}

build_python() {
	stage_library python pyproject.toml src
	python3 -m venv .venv
	.venv/bin/pip wheel --quiet --disable-pip-version-check --no-deps --wheel-dir "$out" .
}

build_rust() {
	cargo package --quiet --manifest-path "$source/Cargo.toml" --target-dir . --allow-dirty --no-verify --exclude-lockfile \
		--package ticketing-protocol --package ticketing-input --package ticketing-client
	for crate in package/*.crate; do tar -xf "$crate"; done
	# Our crates are not on crates.io, where anyone could register their names.
	for crate in ticketing-{input,protocol}; do
		sed -i "/^\[dependencies.$crate\]/a path = \"../$crate-$version\"" ticketing-*/Cargo.toml
	done
	# In a user's workspace the crates become members, but their tests need this repository.
	rm -r ticketing-*/tests
	sed -i -e '/^\[\(\[test\|dev-dependencies\)/,/^$/d' -e '/^\[lib\]/a test = false\ndoctest = false\nbench = false' \
		ticketing-*/Cargo.toml
	for crate in ticketing-*; do detach_docs "$crate"; done
	pack "ticketing-client-rust-$version.tar.gz" ticketing-{client,input,protocol}-"$version"
}

build_typescript() {
	stage_library typescript package{,-lock}.json tsconfig.json {build-cjs,install-deps}.js src test/driver.ts
	npm run --silent --prefer-offline --no-audit --no-fund prepare
	# npm would warn the package's users about an install script.
	npm pkg delete scripts
	npm pack --silent --pack-destination "$out"
}

build_part() (
	echo "-- $*"
	cd "$(mktemp -d -p "$work")"
	"build_$1"
)

# Debian, Python and GitHub would each rewrite a suffix such as -rc.1 in the file names.
[[ $version =~ ^[0-9]+(\.[0-9]+){2}$ ]] || fail "the version in Cargo.toml is $version; use MAJOR.MINOR.PATCH"
require jq jq
for manifest in clients/{java/pom.xml,php/composer.json,python/pyproject.toml,typescript/package.json}; do
	case $manifest in
	*.json) [[ $(jq -r .version "$manifest") == "$version" ]] ;;
	*) grep -qE "^ {0,4}<?version[>\" =]+${version}[<\"]" "$manifest" ;;
	esac || fail "set the version in $manifest to $version"
done
[[ -z ${TAG:-} ]] || check_tag
for part in "${parts[@]}"; do
	needs=$(needs_of "$part")
	for need in $needs; do require "${need%:*}" "${need#*:}, or leave $part out with ONLY='part part'"; done
done
[[ ${parts[*]} =~ archive|deb|image ]] || architectures=()
[[ -z ${BINARY:-}${LOADGEN:-} || ${#architectures[@]} -le 1 ]] || fail 'BINARY and LOADGEN have one architecture; set ARCH to it'
[[ -z $(printf '%s\n' "${architectures[@]}" | sort | uniq -d) ]] || fail 'ARCH names an architecture twice'
for arch in "${architectures[@]}"; do
	use_architecture "$arch"
	[[ -z $cross ]] || check_cross_tools
done
[[ ${parts[*]} != *image* || ${architectures[*]} == *$native* ]] ||
	fail "the image is not cross-built; add $native to ARCH, or set ONLY='archive deb'"
[[ ${parts[*]} != *image* || -d $PUBLIC_CAS ]] ||
	fail "the image needs $PUBLIC_CAS; install Debian's ca-certificates, or set ONLY='archive deb'"
mkdir -p "$dist"
[[ -z $(ls -A "$dist") || $(grep -cvsE '^\w{64}  (ticketing[-_][^/ ]*|compose.yaml|seccomp.json)$' "$dist/SHA256SUMS") == 0 ]] ||
	fail "$dist has other files; set DIST to an empty directory"
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
out=$work/out
mkdir "$out"
for arch in "${architectures[@]}"; do
	use_architecture "$arch"
	stage_server
	for part in "${parts[@]}"; do
		case $part:$arch in archive:* | deb:* | "image:$native") build_part "$part" "$arch" ;; esac
	done
done
for part in "${parts[@]}"; do
	[[ $part =~ archive|deb|image ]] || build_part "$part"
done

cd "$out"
sha256sum -- * >../SHA256SUMS
# Remove only the files of the last build, which would not match the new checksums.
[[ ! -f $dist/SHA256SUMS ]] || (cd "$dist" && cut -c 67- SHA256SUMS | xargs rm -f)
mv -- * ../SHA256SUMS "$dist"
ls -sh1 "$dist"
echo "the release files are in $dist"
