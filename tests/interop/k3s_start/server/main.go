// k3s without its container tools: the commands server, etcd-snapshot and secrets-encrypt, and kubectl under that name.
package main

import (
	"log"
	"os"
	"path/filepath"
	"runtime"
	"strings"

	"github.com/k3s-io/k3s/pkg/cli/cmds"
	snapshot "github.com/k3s-io/k3s/pkg/cli/etcdsnapshot"
	encrypt "github.com/k3s-io/k3s/pkg/cli/secretsencrypt"
	"github.com/k3s-io/k3s/pkg/cli/server"
	"github.com/k3s-io/k3s/pkg/configfilearg"
	_ "github.com/k3s-io/k3s/pkg/executor/embed"
	"github.com/k3s-io/k3s/pkg/kubectl"
	"github.com/k3s-io/k3s/pkg/version"
	"github.com/urfave/cli/v2"
)

func main() {
	if filepath.Base(os.Args[0]) == "kubectl" {
		kubectl.Main()
		return
	}
	// It starts only if it was built by the very Go that its release was meant for.
	version.UpstreamGolang, _, _ = strings.Cut(runtime.Version(), " ")
	app := cmds.NewApp()
	app.Commands = []*cli.Command{
		cmds.NewServerCommand(server.Run),
		cmds.NewEtcdSnapshotCommands(snapshot.Delete, snapshot.List, snapshot.Prune, snapshot.Save),
		cmds.NewSecretsEncryptCommands(
			encrypt.Status, encrypt.Enable, encrypt.Disable,
			encrypt.Prepare, encrypt.Rotate, encrypt.Reencrypt, encrypt.RotateKeys,
		),
	}
	if err := app.Run(configfilearg.MustParse(os.Args)); err != nil {
		log.Fatal(err)
	}
}
