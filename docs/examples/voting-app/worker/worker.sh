# Moves votes from the queue to the tally. A vote leaves the queue only after it has been recorded,
# so none is lost if the worker stops.
get() { timeout 5 wget -qO- "http://$1"; }

while true; do
  for vote in $(get queue/cgi-bin/list); do
    get "tally/cgi-bin/record?$vote" && get "queue/cgi-bin/remove?${vote%=*}" &&
      echo "counted a vote for ${vote#*=}"
  done
  sleep 1
done
