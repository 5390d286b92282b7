# The command of a search container. It registers port 9300 with the catalog at the host `consul`.
httpd -p 9300 -h /www
body="{\"Node\": \"$(hostname)\", \"Address\": \"$(hostname -i)\",
  \"Service\": {\"Service\": \"elasticsearch\", \"Port\": 9300}}"
printf 'PUT /v1/catalog/register HTTP/1.0\r\nContent-Length: %d\r\n\r\n%s' ${#body} "$body" >/tmp/request
# BusyBox's wget cannot send a PUT request.
until nc -w 3 consul 8500 -e timeout 5 sh -c 'cat /tmp/request; grep -q ^true'; do sleep 0.2; done
exec httpd -f -h /www
