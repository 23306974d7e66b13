# One small node for tests. docs/TESTING.md explains how to use it.
name: sakia-single-node

services:
  sakia:
    image: sakia
    # The image exists only on this machine.
    pull_policy: never
    command: [server, --single-node]
    environment:
      # Clients on the host connect to 127.0.0.1:9092, and those in other containers to sakia:19092.
      SAKIA_LISTENERS: PLAINTEXT://:9092,DOCKER://:19092
      SAKIA_ADVERTISED_LISTENERS: PLAINTEXT://127.0.0.1:9092,DOCKER://sakia:19092
      SAKIA_LISTENER_SECURITY_PROTOCOL_MAP: PLAINTEXT:PLAINTEXT,DOCKER:PLAINTEXT,CONTROLLER:PLAINTEXT
    ports: ["127.0.0.1:9092:9092"]
    healthcheck:
      test: [CMD, curl, -fs, --noproxy, "*", "http://127.0.0.1:9644/ready"]
      interval: 1s
      timeout: 5s
      start_period: 30s

  console:
    profiles: [console]
    image: sakia
    pull_policy: never
    # Every visitor can read all records. Remove console.records if you publish the port on another interface.
    command: [console, --listen, "0.0.0.0:8080", -b, "sakia:19092", -X, console.records=all]
    ports: ["127.0.0.1:9644:8080"]
    healthcheck:
      test: [CMD, curl, -fs, --noproxy, "*", "http://127.0.0.1:8080/health"]
      interval: 1s
      timeout: 5s
      start_period: 30s
