# Three placement members and three stores on one machine: see docs/install.md.
# Existing volumes depend on these names. For a new cluster, prefer compose-nodes.yaml.
# No port is published: clients dial the stores by these names, so they must run in this network.

x-process: &process
  build:
    context: ../..
    dockerfile: scripts/packaging/Dockerfile
    args: [QUORATE_COMMIT]
  environment:
    QUORATE_DATA: /var/lib/quorate/data
    # Every container in this network has full access.
    QUORATE_INSECURE: "true"
    QUORATE_STATUS_ADDRESS: 0.0.0.0:2380
    QUORATE_MEMBERS: 1=placement-1:2379,2=placement-2:2379,3=placement-3:2379
    QUORATE_PLACEMENT: placement-1:2379,placement-2:2379,placement-3:2379
  healthcheck:
    test: curl -fsS http://localhost:2380/ready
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
  placement-1:
    <<: *process
    command: placement --id 1 --listen 0.0.0.0:2379
    volumes: ["placement-1:/var/lib/quorate"]
  placement-2:
    <<: *process
    command: placement --id 2 --listen 0.0.0.0:2379
    volumes: ["placement-2:/var/lib/quorate"]
  placement-3:
    <<: *process
    command: placement --id 3 --listen 0.0.0.0:2379
    volumes: ["placement-3:/var/lib/quorate"]
  store-1:
    <<: *process
    command: store --listen 0.0.0.0:20160 --advertise store-1:20160
    volumes: ["store-1:/var/lib/quorate"]
  store-2:
    <<: *process
    command: store --listen 0.0.0.0:20160 --advertise store-2:20160
    volumes: ["store-2:/var/lib/quorate"]
  store-3:
    <<: *process
    command: store --listen 0.0.0.0:20160 --advertise store-3:20160
    volumes: ["store-3:/var/lib/quorate"]

volumes:
  placement-1:
  placement-2:
  placement-3:
  store-1:
  store-2:
  store-3:
