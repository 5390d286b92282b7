#!/bin/sh
# Shows the number of votes for each choice.
printf 'Content-Type: text/plain\r\n\r\n'
for choice in cats dogs; do
  echo "$choice: $(find /data -name "*=$choice" | wc -l)"
done
