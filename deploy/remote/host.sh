#!/usr/bin/env bash
# What is done on a host, as root: host.sh STEP WORD...
set -euo pipefail

case $1 in
	user)
		useradd --system --user-group --no-create-home --home-dir /nonexistent --shell /usr/sbin/nologin ticketing
		;;
	use)
		# One rename: there is always a binary to start.
		ln -sfn "versions/$2" /opt/ticketing/current.new
		mv -T /opt/ticketing/current.new /opt/ticketing/current
		;;
	set_previous)
		# The version that `make rollback` goes back to; without one it has none.
		if [[ -z ${2-} ]]; then
			rm -f /opt/ticketing/previous
		else
			ln -sfn "versions/$2" /opt/ticketing/previous.new
			mv -T /opt/ticketing/previous.new /opt/ticketing/previous
		fi
		;;
	prune)
		# Binaries that are neither in use nor to go back to.
		for version in /opt/ticketing/versions/*; do
			[[ $version -ef /opt/ticketing/current || $version -ef /opt/ticketing/previous ]] || rm -r "$version"
		done
		;;
	stage_data)
		[[ ! -e $2/$3 ]] || { echo "$2/$3 is there already: nothing is put over it" >&2; exit 1; }
		mkdir -p "$2"
		chown ticketing:ticketing "$2"
		chmod 700 "$2"
		# Of a run that was cut short.
		rm -rf "$2/incoming-$3"
		mkdir -m 700 "$2/incoming-$3" "$2/incoming-$3/log" "$2/incoming-$3/snapshots"
		chown -R ticketing:ticketing "$2/incoming-$3"
		;;
	commit_data)
		sync "$2/incoming-$3/log" "$2/incoming-$3/snapshots" "$2/incoming-$3"
		mv -T --no-clobber "$2/incoming-$3" "$2/$3"
		[[ ! -e $2/incoming-$3 ]] || { echo "$2/$3 is there already: nothing is put over it" >&2; exit 1; }
		sync "$2"
		;;
	*)
		echo "host.sh has no step $1" >&2
		exit 2
		;;
esac
