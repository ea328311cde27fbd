// A k3s server's start, by k3s's own code, up to where it would serve Kubernetes: it finds the
// cluster's certificates in the datastore, or makes them and leaves them there for the others.
package main

import (
	"context"
	"flag"
	"log"
	"net"
	"os"
	"path/filepath"

	"github.com/k3s-io/k3s/pkg/cluster"
	"github.com/k3s-io/k3s/pkg/daemons/config"
	"github.com/k3s-io/k3s/pkg/daemons/control/deps"
)

func network(text string) *net.IPNet {
	_, found, err := net.ParseCIDR(text)
	check("parse a network", err)
	return found
}

func check(what string, err error) {
	if err != nil {
		log.Fatalf("%s: %v", what, err)
	}
}

func main() {
	control := &config.Control{Runtime: config.NewRuntime()}
	datastore := &control.Datastore
	for name, place := range map[string]*string{
		"datastore-endpoint": &datastore.Endpoint,
		"datastore-cafile":   &datastore.BackendTLSConfig.CAFile,
		"datastore-certfile": &datastore.BackendTLSConfig.CertFile,
		"datastore-keyfile":  &datastore.BackendTLSConfig.KeyFile,
		"token":              &control.Token,
		"data-dir":           &control.DataDir,
	} {
		flag.StringVar(place, name, "", "as k3s has it")
	}
	flag.Parse()

	control.ClusterIPRange, control.ServiceIPRange = network("10.42.0.0/16"), network("10.43.0.0/16")
	control.ClusterIPRanges = []*net.IPNet{control.ClusterIPRange}
	control.ServiceIPRanges = []*net.IPNet{control.ServiceIPRange}
	control.ClusterDomain = "cluster.local"
	control.ServerNodeName, _ = os.Hostname()
	for _, folder := range []string{"etc", "tls", "cred"} {
		check("make a folder", os.MkdirAll(filepath.Join(control.DataDir, folder), 0o700))
	}

	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	deps.CreateRuntimeCertFiles(control)
	check("find the cluster's certificates", cluster.New(control).Bootstrap(ctx, false))
	check("make those that are missing", deps.GenServerDeps(control))
	check("leave them for others", cluster.Save(ctx, control, false))
}
