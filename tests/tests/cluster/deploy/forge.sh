# Uploads images to the stack `other` at $MANAGER, and prints the status of each attempt. They claim
# the layer $LAYER of the foreign image $IMAGE.
tar -xf ~/user.dockercontext
tar -cf own.tar version
own=sha256:$(sha256sum <own.tar | cut -c-64)

# Usage: upload DIGEST QUERY [FILE]. Sends FILE as the image's only layer.
upload() {
  rm -rf blobs
  mkdir -p blobs/sha256
  echo '{"architecture":"amd64","os":"linux","rootfs":{"type":"layers","diff_ids":["'"$1"'"]}}' >config
  id=$(sha256sum <config | cut -c-64)
  mv config "blobs/sha256/$id"
  [ -z "$3" ] || cp "$3" "blobs/sha256/${1#sha256:}"

  tar -c blobs/sha256/* | curl -sS --output /dev/null --write-out '%{http_code} ' --data-binary @- \
    --header 'Content-Type: application/octet-stream' \
    --cacert tls/docker/ca.pem --cert tls/docker/cert.pem --key tls/docker/key.pem \
    "https://$MANAGER/shoal/v1/stacks/other/uploads?id=sha256:$id$2"
}

upload "$own" '' own.tar
upload "$LAYER" '' own.tar
upload "$LAYER" ''
upload "$LAYER" "&base=$IMAGE"
