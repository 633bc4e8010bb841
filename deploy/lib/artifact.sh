# shellcheck shell=bash
# Turns the BINARY that an operator gives into a binary that runs on this machine.

# unpack_binary FILE: prints the path of the binary in FILE, which is a release archive, a Debian package or the
# binary itself.
unpack_binary() {
	local file=$1 binary=$WORK/artifact/ticketing sums sum name expected output
	[[ -f $file ]] || { echo "$file is not a file; set BINARY to a release archive, a Debian package or a binary" >&2; return 1; }
	sums=$(dirname "$file")/SHA256SUMS
	expected=$([[ ! -f $sums ]] || while read -r sum name; do [[ $name != "${file##*/}" ]] || echo "$sum"; done < "$sums")
	[[ -n $expected || ! -f $sums ]] || echo "warning: $file was not checked, because $sums does not list it" >&2
	[[ -z $expected || $(sha256sum < "$file") == "$expected "* ]] || {
		echo "$file does not match its checksum in $sums; copy both files again" >&2; return 1; }
	[[ $file != *.deb ]] || hash dpkg-deb 2> /dev/null || { echo "$file needs dpkg-deb; install dpkg, or use the archive" >&2; return 1; }
	mkdir -p "$WORK/artifact"
	case $file in
		*.tar.gz) tar -xzOf "$file" --wildcards '*/bin/ticketing' > "$binary" ;;
		*.deb) dpkg-deb --fsys-tarfile "$file" | tar -xO ./usr/bin/ticketing > "$binary" ;;
		# Bash would run any other text as a script.
		*) head -c 4 "$file" | grep -qaE '^(.ELF|#!)' && cat "$file" > "$binary" ;;
	esac || {
		echo "cannot use $file; it is damaged, or is not a ticketing-*-linux.tar.gz, a ticketing_*.deb or a binary" >&2; return 1; }
	chmod +x "$binary"
	output=$("$binary" --version 2>&1) || true
	[[ $output == 'ticketing '* ]] || {
		echo "$file does not run as ticketing on this machine ($(uname -sm)): ${output##*"$binary": }; this machine and" \
			'the hosts must have the architecture of the build, and at least its glibc version' >&2; return 1; }
	echo "$binary"
}
