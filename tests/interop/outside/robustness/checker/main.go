// The checker runs the traffic generators and the validators of etcd's robustness tests.
//
//	checker record GENERATOR HISTORY ENDPOINT...
//	checker validate HISTORY TIMEOUT
//
// HISTORY is a directory in the format of etcd's reports. The caller owns the servers and the faults.
package main

import (
	"errors"
	"fmt"
	"os"
	"time"
)

func main() {
	if err := run(os.Args[1:]); err != nil {
		fmt.Fprintln(os.Stderr, "checker:", err)
		os.Exit(1)
	}
}

func run(args []string) error {
	switch {
	case len(args) >= 4 && args[0] == "record":
		return record(args[1], args[2], args[3:])
	case len(args) == 3 && args[0] == "validate":
		timeout, err := time.ParseDuration(args[2])
		if err != nil {
			return err
		}
		return validateHistory(args[1], timeout)
	}
	return errors.New("expected `record GENERATOR HISTORY ENDPOINT...` or `validate HISTORY TIMEOUT`")
}
