version: "2.4"

services:
  vote:
    build:
      context: vote
      args: ["BASE=${BASE:-busybox}"]
    init: true
    # A bind mount places the container on the manager that receives the request.
    volumes:
      - ./vote/site:/site:ro
    ports:
      - "5000:80"
    links:
      - queue
    networks: [votes]

  queue:
    build:
      context: queue
      args: ["BASE=${BASE:-busybox}"]
    init: true
    networks: [votes]

  worker:
    build:
      context: worker
      args: ["BASE=${BASE:-busybox}"]
    init: true
    environment:
      - reschedule:on-node-failure
    links:
      - queue
      - result:tally
    networks: [votes]

  result:
    build:
      context: result
      args: ["BASE=${BASE:-busybox}"]
    init: true
    # A local volume keeps the container on the node that has the data.
    volumes:
      - tally:/data
    # Without a host port, the cluster allocates one that is open on every node.
    ports:
      - "80"
    networks: [votes]

networks:
  votes:

volumes:
  tally:
