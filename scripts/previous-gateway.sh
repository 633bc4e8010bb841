#!/bin/sh
# Stands in for `ticketing` in tests, so that they run the previous release's gateway against the debug build's nodes.
[ "$1" != gateway ] || exec "$TARGET_DIR/previous/files/bin/ticketing" "$@"
exec "$TARGET_DIR/debug/ticketing" "$@"
