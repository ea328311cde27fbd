# build.py runs this in a copy of k3s's Go module. The tests therefore have the version of the
# servers, and Go reuses the packages that it has compiled for k3s.
set -euo pipefail
mkdir programs coredns

kubernetes=$(go list -f '{{.Module.Dir}}' k8s.io/kubernetes/pkg/features)
release=$(go list -m -f '{{.Replace.Version}}' k8s.io/kubernetes)
release=${release%-k3s*}
# Not every module proxy has k3s's fork of this module, which k3s itself does not use.
go mod edit -replace "k8s.io/sample-apiserver=k8s.io/sample-apiserver@v0.${release#v1.}"

# Optimizing the tests would take longer than it saves.
go test -c -vet=off -ldflags=-s -gcflags='k8s.io/kubernetes/test/e2e/...=-N -l -dwarf=false' \
    -o programs/e2e.test k8s.io/kubernetes/test/e2e
go build -ldflags=-s -o programs/ github.com/onsi/ginkgo/v2/ginkgo k8s.io/sample-apiserver \
    k8s.io/kubernetes/test/images/{agnhost,nonewprivs}
gcc -static -o programs/pause "$kubernetes/build/pause/linux/pause.c"
install -m 644 -t programs "$kubernetes"/test/conformance/testdata/conformance.yaml \
    "$kubernetes"/test/images/agnhost/porter/localhost.{crt,key} "$kubernetes"/test/images/nautilus/html/*

# CoreDNS comes last, because its requirements can raise the versions of other modules.
go mod edit -require github.com/coredns/coredns@v1.12.3
cat >coredns/main.go <<END
package main

import "github.com/coredns/coredns/coremain"
import _ "github.com/coredns/coredns/plugin/kubernetes"

func main() { coremain.Run() }
END
go build -ldflags=-s -o programs/ ./coredns
