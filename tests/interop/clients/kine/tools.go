//go:build tools

// Package kine pins what a test builds: k3s's way to keep Kubernetes in SQL databases.
package kine

import _ "github.com/k3s-io/kine"
