// k3s without its container tools. It acts as kubectl when it is called by that name.
package main

import (
	"context"
	"errors"
	"log"
	"os"
	"path/filepath"
	"runtime"
	"strings"

	"github.com/k3s-io/k3s/pkg/cli/agent"
	"github.com/k3s-io/k3s/pkg/cli/cert"
	"github.com/k3s-io/k3s/pkg/cli/cmds"
	snapshot "github.com/k3s-io/k3s/pkg/cli/etcdsnapshot"
	kubectlcommand "github.com/k3s-io/k3s/pkg/cli/kubectl"
	encrypt "github.com/k3s-io/k3s/pkg/cli/secretsencrypt"
	"github.com/k3s-io/k3s/pkg/cli/server"
	"github.com/k3s-io/k3s/pkg/cli/token"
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
	app.DisableSliceFlagSeparator = true
	app.Commands = []*cli.Command{
		cmds.NewServerCommand(server.Run),
		cmds.NewAgentCommand(agent.Run),
		cmds.NewKubectlCommand(kubectlcommand.Run),
		cmds.NewTokenCommands(token.Create, token.Delete, token.Generate, token.List, token.Rotate),
		cmds.NewCertCommands(cert.Check, cert.Rotate, cert.RotateCA),
		cmds.NewEtcdSnapshotCommands(snapshot.Delete, snapshot.List, snapshot.Prune, snapshot.Save),
		cmds.NewSecretsEncryptCommands(
			encrypt.Status, encrypt.Enable, encrypt.Disable,
			encrypt.Prepare, encrypt.Rotate, encrypt.Reencrypt, encrypt.RotateKeys,
		),
	}
	if err := app.Run(configfilearg.MustParse(os.Args)); err != nil && !errors.Is(err, context.Canceled) {
		log.Fatal(err)
	}
}
