# Values for a cluster in which nodes authenticate with a certificate and clients with SCRAM, and ACLs are enforced.
# docs/INSTALL.md describes the Secrets that it needs.

secrets: [sakia-tls, sakia-admin, sakia-console]
http:
  tokenSecret: sakia-http

listeners:
  client: SASL_SSL
  internal: SSL
  controller: SSL
  external: SASL_SSL

config:
  ssl.keystore.type: PEM
  ssl.keystore.key: ${dir:/etc/sakia/secrets/sakia-tls:tls.key}
  ssl.keystore.certificate.chain: ${dir:/etc/sakia/secrets/sakia-tls:tls.crt}
  ssl.truststore.type: PEM
  ssl.truststore.location: /etc/sakia/secrets/sakia-tls/ca.crt
  ssl.client.auth: required
  http.ssl.keystore.type: PEM
  http.ssl.keystore.key: ${dir:/etc/sakia/secrets/sakia-tls:tls.key}
  http.ssl.keystore.certificate.chain: ${dir:/etc/sakia/secrets/sakia-tls:tls.crt}
  authorizer.class.name: org.apache.kafka.metadata.authorizer.StandardAuthorizer
  super.users: User:CN=sakia;User:admin

brokers:
  config:
    sasl.enabled.mechanisms: SCRAM-SHA-512

controllers:
  config:
    initial.scram.users: >-
      SCRAM-SHA-512=[name=admin,password=${dir:/etc/sakia/secrets/sakia-admin:password}];
      SCRAM-SHA-512=[name=console,password=${dir:/etc/sakia/secrets/sakia-console:password}]

# The console does not mount sakia-tls, because that certificate is a super user.
console:
  secrets: [sakia-console]
  config:
    ssl.truststore.type: PEM
    ssl.truststore.location: /etc/sakia/secrets/sakia-console/ca.crt
    sasl.mechanism: SCRAM-SHA-512
    sasl.username: console
    sasl.password: ${dir:/etc/sakia/secrets/sakia-console:password}
    console.ssl.keystore.type: PEM
    console.ssl.keystore.key: ${dir:/etc/sakia/secrets/sakia-console:tls.key}
    console.ssl.keystore.certificate.chain: ${dir:/etc/sakia/secrets/sakia-console:tls.crt}

# These values apply only with `rebalancer.enabled`.
rebalancer:
  secrets: [sakia-rebalancer]
  config:
    ssl.truststore.type: PEM
    ssl.truststore.location: /etc/sakia/secrets/sakia-rebalancer/ca.crt
    sasl.mechanism: SCRAM-SHA-512
    sasl.username: rebalancer
    sasl.password: ${dir:/etc/sakia/secrets/sakia-rebalancer:password}
