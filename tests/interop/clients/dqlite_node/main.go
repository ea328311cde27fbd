// A node of Canonical's dqlite behind TLS, set up as MicroK8s does it: every node and client uses
// the certificate in the data directory.
//
// Usage: program DIRECTORY ADDRESS. It is built against Debian's packages, without Go modules.
package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"log"
	"os"
	"path/filepath"
	"time"

	"github.com/canonical/go-dqlite/app"
)

func must(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func main() {
	directory, address := os.Args[1], os.Args[2]
	certificate := filepath.Join(directory, "cluster.crt")
	pair, err := tls.LoadX509KeyPair(certificate, filepath.Join(directory, "cluster.key"))
	must(err)
	pem, err := os.ReadFile(certificate)
	must(err)
	pool := x509.NewCertPool()
	pool.AppendCertsFromPEM(pem)
	node, err := app.New(directory, app.WithAddress(address), app.WithTLS(app.SimpleTLSConfig(pair, pool)))
	must(err)
	must(node.Ready(context.Background()))
	time.Sleep(time.Hour)
}
