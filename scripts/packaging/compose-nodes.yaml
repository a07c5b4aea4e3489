# Three nodes on one machine: see docs/install.md. After the first start, found the cluster with
#   docker compose exec node-1 quorate init
# No port is published: clients dial the stores by these names, so they must run in this network.

x-node: &node
  build:
    context: ../..
    dockerfile: scripts/packaging/Dockerfile
    args: [QUORATE_COMMIT]
  environment:
    QUORATE_DATA: /var/lib/quorate/data
    # Every container in this network has full access.
    QUORATE_INSECURE: "true"
    QUORATE_STATUS_ADDRESS: 0.0.0.0:2380
    QUORATE_JOIN: node-1:2379,node-2:2379,node-3:2379
    # For the commands that `docker compose exec` runs.
    QUORATE_PLACEMENT: node-1:2379,node-2:2379,node-3:2379
  healthcheck:
    test: curl -fsS http://localhost:2382/ready
    interval: 5s
    start_period: 60s
  restart: unless-stopped
  # Allow time for the leader transfer before a stop.
  stop_grace_period: 60s
  ulimits:
    nofile: 65536
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

services:
  node-1:
    <<: *node
    command: start --advertise node-1:2379
    volumes: ["node-1:/var/lib/quorate"]
  node-2:
    <<: *node
    command: start --advertise node-2:2379
    volumes: ["node-2:/var/lib/quorate"]
  node-3:
    <<: *node
    command: start --advertise node-3:2379
    volumes: ["node-3:/var/lib/quorate"]

volumes:
  node-1:
  node-2:
  node-3:
