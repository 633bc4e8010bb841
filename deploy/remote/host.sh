#!/usr/bin/env bash
# Runs one deployment step on a host, as root. Usage: host.sh STEP ARG...
set -euo pipefail

case $1 in
	user)
		useradd --system --user-group --no-create-home --home-dir /nonexistent --shell /usr/sbin/nologin "$2"
		;;
	use)
		# Rename atomically, so that the link always points to a binary.
		ln -sfn "versions/$2" "/opt/ticketing/${3-current}.new"
		mv -T "/opt/ticketing/${3-current}"{.new,}
		;;
	link)
		# On RHEL, sudo does not search /usr/local/bin.
		if [[ -w /usr/bin ]]; then dir=/usr/bin; else dir=/usr/local/bin; fi
		# A node's binary takes precedence over a gateway's.
		[[ ${2-} == gateway && -e $dir/ticketing ]] || ln -sfn "/opt/ticketing/${2-current}/ticketing" "$dir/ticketing"
		;;
	share)
		if [[ -w /usr/share ]]; then dir=/usr/share/ticketing; else dir=/usr/local/share/ticketing; fi
		umask 022
		mkdir -p "$dir"
		tar --extract --touch --file "$2.incoming" -C "$dir"
		mv -T "$2.incoming" "$2"
		;;
	set_previous)
		# Records the target of `make rollback`. An empty version clears it.
		if [[ -z ${2-} ]]; then
			rm -f /opt/ticketing/previous
		else
			ln -sfn "versions/$2" /opt/ticketing/previous.new
			mv -T /opt/ticketing/previous.new /opt/ticketing/previous
		fi
		;;
	prune)
		for version in /opt/ticketing/versions/*; do
			for link in /opt/ticketing/{current,previous,gateway}; do [[ ! $version -ef $link ]] || continue 2; done
			rm -r "$version"
		done
		;;
	stage_data)
		[[ ! -e $2/$3 ]] || { echo "$2/$3 already exists; refusing to overwrite it" >&2; exit 1; }
		mkdir -p "$2"
		chown ticketing:ticketing "$2"
		chmod 700 "$2"
		# Remove any partial upload left by an interrupted run.
		rm -rf "$2/incoming-$3"
		mkdir -m 700 "$2/incoming-$3" "$2/incoming-$3/log" "$2/incoming-$3/snapshots"
		chown -R ticketing:ticketing "$2/incoming-$3"
		;;
	commit_data)
		sync "$2/incoming-$3/log" "$2/incoming-$3/snapshots" "$2/incoming-$3"
		mv -T --no-clobber "$2/incoming-$3" "$2/$3"
		[[ ! -e $2/incoming-$3 ]] || { echo "$2/$3 already exists; refusing to overwrite it" >&2; exit 1; }
		sync "$2"
		;;
	*)
		echo "host.sh: unknown step $1" >&2
		exit 2
		;;
esac
