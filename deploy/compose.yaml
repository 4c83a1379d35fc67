# A secure three-node cluster on one machine, to try the image. Run `make image` first, then:
#
#   docker compose --file deploy/compose.yaml up --detach
#   docker compose --file deploy/compose.yaml exec a1 stele status
#   docker compose --file deploy/compose.yaml exec a1 stele token new shop > shop.token
#   docker compose --file deploy/compose.yaml cp a1:/etc/stele/prod/ca.crt .
#   curl --cacert ca.crt -H "Authorization: Bearer $(cat shop.token)" \
#     -H 'Content-Type: application/json' -d '{"content": "hello"}' https://localhost:8001/documents

name: stele

x-stele: &stele
  image: ${STELE_IMAGE:-stele}
  read_only: true
  tmpfs: /tmp
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  environment: {STELE_CLUSTER: /etc/stele/prod}

x-node: &node
  <<: *stele
  restart: always
  stop_grace_period: 60s
  depends_on: {files: {condition: service_completed_successfully}}

services:
  # Generates the cluster's files on the first start.
  files:
    <<: *stele
    entrypoint: [sh, -c]
    command:
      - >-
        test -d /etc/stele/prod || stele cluster new /etc/stele/prod --name localhost
        --node a1=a1 --node a2=a2 --node a3=a3
    volumes: ["files:/etc/stele"]
  a1:
    <<: *node
    command: [run, /etc/stele/prod/a1.stele, --directory, /var/lib/stele]
    ports: ["127.0.0.1:8001:8000"]
    volumes: ["files:/etc/stele", "a1:/var/lib/stele"]
  a2:
    <<: *node
    command: [run, /etc/stele/prod/a2.stele, --directory, /var/lib/stele]
    ports: ["127.0.0.1:8002:8000"]
    volumes: ["files:/etc/stele", "a2:/var/lib/stele"]
  a3:
    <<: *node
    command: [run, /etc/stele/prod/a3.stele, --directory, /var/lib/stele]
    ports: ["127.0.0.1:8003:8000"]
    volumes: ["files:/etc/stele", "a3:/var/lib/stele"]

volumes: {files: {}, a1: {}, a2: {}, a3: {}}
