#!/bin/sh
# A stand-in for k3s's binary. A server stores its token and its bootstrap key, and then sleeps like an agent.
set -eu
if [ "$1" = --version ]; then echo 'k3s version v1.0.0+k3s1 (0)' && exit; fi
if grep -qrs '^invalid:' /etc/rancher/k3s; then exit 1; fi
if [ "$1" = server ]; then
    key=$(printf /bootstrap/%.12s "$(printf %s "$K3S_TOKEN" | sha256sum)" | base64)
    cd /etc/dqlite-py
    curl -sS --fail --retry 30 --retry-delay 1 --retry-all-errors --cacert ca.crt --cert client.crt --key client.key \
        https://127.0.0.1:2378/v3/kv/put -d "{\"key\": \"$key\"}"
    mkdir -p /var/lib/rancher/k3s/server
    cd /var/lib/rancher/k3s/server
    echo "K10abc::server:$K3S_TOKEN" | tee token >agent-token
fi
# Like k3s, it reports its readiness before its kubelet reads its flags.
if grep -qrs no-such-flag /etc/rancher/k3s; then export KUBELET_ERROR='level=fatal msg="unknown flag: --no-such-flag"'; fi
exec python3 -c 'import os, signal, socket, sys, time
socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM).sendto(b"READY=1", os.environ["NOTIFY_SOCKET"])
if "KUBELET_ERROR" in os.environ:
    time.sleep(3)
    sys.exit(os.environ["KUBELET_ERROR"])
signal.pause()'
