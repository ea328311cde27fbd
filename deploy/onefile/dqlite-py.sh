#!/bin/sh
# The bundled OpenSSL looks for the system's CA certificates only in Debian's location.
for bundle in /etc/ssl/certs/ca-certificates.crt /etc/pki/tls/certs/ca-bundle.crt /etc/ssl/ca-bundle.pem; do
    if [ -z "${SSL_CERT_FILE-}" ] && [ -r "$bundle" ]; then export SSL_CERT_FILE="$bundle"; fi
done
# On 32-bit Arm this package is pure Python. Suppress its warning about that.
exec "${0%/*}/python" -I -W ignore::RuntimeWarning:google_crc32c -m dqlite_py "$@"
