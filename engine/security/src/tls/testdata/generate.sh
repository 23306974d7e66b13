#!/bin/sh
# Creates the files of this directory with OpenSSL, which shares no code with Sakia. Each has a CA's certificate,
# followed by the certificate and the key of broker.example. These keys protect nothing.
set -eu
cd "$(dirname "$0")"
tmp=$(mktemp -d)
echo 'subjectAltName=DNS:broker.example' > "$tmp/extensions"

# Arguments: the file name, the key options of the CA and of the broker, and the signature options.
issue() {
    openssl req -x509 -newkey $2 -nodes -keyout "$tmp/ca.key" -subj "/CN=$1" -days 36500 -out "$tmp/ca.pem"
    openssl req -newkey $3 -nodes -keyout "$tmp/key" -subj /CN=broker -out "$tmp/request"
    openssl x509 -req -in "$tmp/request" -CA "$tmp/ca.pem" -CAkey "$tmp/ca.key" -set_serial 1 -days 36500 $4 \
        -extfile "$tmp/extensions" | cat "$tmp/ca.pem" - "$tmp/key" > "$1.pem"
}

ec='ec -pkeyopt ec_paramgen_curve:'
pss='-sha512 -sigopt rsa_padding_mode:pss -sigopt rsa_pss_saltlen:digest'
issue p256-sha512 "${ec}P-256" "${ec}P-256" -sha512
issue p384-sha512 "${ec}P-384" "${ec}P-256" -sha512
issue p521-sha224 "${ec}P-521" "${ec}P-256" -sha224
issue p521-sha256 "${ec}P-521" "${ec}P-256" -sha256
issue p521-sha384 "${ec}P-521" "${ec}P-256" -sha384
issue p521-sha512 "${ec}P-521" "${ec}P-521" -sha512
issue rsa-sha512 rsa:2048 "${ec}P-256" -sha512
issue rsa-pss-sha512 rsa:2048 "${ec}P-256" "$pss"
issue pss-key-sha512 'rsa-pss -pkeyopt rsa_keygen_bits:2048' "${ec}P-256" "$pss"
issue rsa1024 rsa:1024 "${ec}P-256" -sha256
issue brainpool "${ec}brainpoolP256r1" "${ec}P-256" -sha256

# A store of the JDK's keytool, with a key and a trusted certificate.
rm -f keytool.jks
store='-keystore keytool.jks -storetype JKS -storepass store-password -noprompt'
keytool -genkeypair $store -alias broker -keypass key-password -keyalg EC -dname CN=broker -validity 36500
keytool -importcert $store -alias ca -file "$tmp/ca.pem"
rm -r "$tmp"
