#!/bin/sh
for dir in anonymous data declared named public public/uploads; do
  echo "$VERSION" >>"/app/$dir/starts"
done
exec sleep 1d
