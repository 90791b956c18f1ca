// Command dsdp is a complete DSDP node with the test model TM-1, to be copied. It
// speaks with the conformance suite:
//
//	dsdp-conformance run --strict --exec ./dsdp
package main

import (
	"fmt"
	"os"

	"example.org/dsdp/adapter"
)

func main() {
	if err := adapter.Serve(os.Stdin, os.Stdout); err != nil {
		fmt.Fprintln(os.Stderr, "dsdp:", err)
		os.Exit(1)
	}
}
