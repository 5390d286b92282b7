#!/bin/sh
# Queue of pending votes. Commands: `push CHOICE`, `peek` and `done ID`.
mkdir -p /votes && cd /votes || exit
read -r verb what
case $verb in
push)
  new=$(mktemp /tmp/XXXXXXXX) && echo "$what" >"$new" && mv "$new" . && echo ok
  ;;
peek)
  for vote in *; do
    [ -f "$vote" ] && echo "$vote $(cat "$vote")" && break
  done
  ;;
done) rm -f "$what" && echo ok ;;
esac
