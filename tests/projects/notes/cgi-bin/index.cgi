#!/bin/sh
printf 'Content-Type: text/plain\r\n\r\n%s %s' "$GREETING" "$(wget -qO- db:5432/row)"
