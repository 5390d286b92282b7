#!/bin/sh
# Vote database. Commands: `PASSWORD add ID CHOICE` and `PASSWORD count`.
cd /votes || exit
read -r password verb id choice
[ "$password" = "$(cat /run/secrets/password)" ] || exit
case $verb in
add) echo "$choice" >"/tmp/$id" && mv "/tmp/$id" . && echo ok ;;
count) cat ./* 2>/dev/null | wc -l ;;
esac
