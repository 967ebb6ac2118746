# A cluster of three nodes, a shop that takes orders, and a worker that ships them:
#   docker compose up
# The log shows that each order comes back until it is shipped. While it runs, try
#   docker compose exec node-1 ritornello status
#   docker compose kill node-2
# The nodes have no tokens and no TLS, so only this machine can connect to them.
name: ritornello

x-image: &image
  image: ritornello
  build: .
  read_only: true
  stop_grace_period: 45s
  restart: unless-stopped

x-settings: &settings  # for all nodes; see docs/settings.md
  RITORNELLO_NODE_PEERS: node-1=node-1:7600,node-2=node-2:7600,node-3=node-3:7600
  RITORNELLO_NODE_INSECURE: "true"
  RITORNELLO_OPERATION_LOG_FORMAT: console

x-node: &node
  <<: *image
  healthcheck:
    test: [CMD, ritornello-server, check-health, --ready]
    interval: 10s
    start_period: 1m

x-client: &client
  <<: *image
  init: true
  depends_on: [node-1, node-2, node-3]  # so that clients stop first
  environment:
    RITORNELLO_URL: http://node-1:7601,http://node-2:7601,http://node-3:7601
  healthcheck:
    disable: true  # the image's health check is for nodes

services:
  node-1:
    <<: *node
    environment: {<<: *settings, RITORNELLO_NODE_ID: node-1}
    ports: ["127.0.0.1:7601:7601"]
    volumes: ["node-1:/data"]

  node-2:
    <<: *node
    environment: {<<: *settings, RITORNELLO_NODE_ID: node-2}
    ports: ["127.0.0.1:7602:7601"]
    volumes: ["node-2:/data"]

  node-3:
    <<: *node
    environment: {<<: *settings, RITORNELLO_NODE_ID: node-3}
    ports: ["127.0.0.1:7603:7601"]
    volumes: ["node-3:/data"]

  # `$$` stands for `$` in the shell.
  shop:
    <<: *client
    command:
      - sh
      - -c
      - |
        while sleep 2; do
          order=order-$$(date +%H%M%S)
          echo "$$order: tea for two"
          ritornello new ship --key "$$order" --data "tea for two" > /dev/null
        done

  worker:
    <<: *client
    command:
      - ritornello
      - work
      - ship
      - --
      - sh
      - -c
      - |
        if [ "$$RITORNELLO_ATTEMPTS" -eq 1 ]; then
          echo "$$RITORNELLO_KEY: the carrier does not answer, try again later" >&2
          printf ", label printed"  # becomes part of the session
          exit 75
        fi
        echo "$$RITORNELLO_KEY: shipped ($$(cat))" >&2

volumes:
  node-1:
  node-2:
  node-3:

networks:
  default:
    name: ritornello
