// For each configuration file in its arguments, this program prints one line of JSON: the flags that
// k3s makes of the file and its drop-ins, or null if k3s refuses them.
package main

import (
	"encoding/json"
	"log"
	"os"

	"github.com/k3s-io/k3s/pkg/configfilearg"
)

func main() {
	for _, path := range os.Args[1:] {
		var flags []string
		if words, err := configfilearg.DefaultParser.Parse([]string{"k3s", "server", "--config=" + path}); err == nil {
			flags = words[2 : len(words)-1]
		}
		if err := json.NewEncoder(os.Stdout).Encode(flags); err != nil {
			log.Fatal(err)
		}
	}
}
