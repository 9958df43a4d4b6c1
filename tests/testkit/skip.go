// Package testkit gives Go tests their ports and their network, and reports their skips, as crates/testkit does for Rust.
package testkit

import (
	"fmt"
	"os"
	"testing"
)

// LeftOut skips a test that can't run on this machine. `make test-all` lists it at the end. With TEST_NO_SKIPS=1 it
// fails.
func LeftOut(t testing.TB, format string, arguments ...any) {
	t.Helper()
	line := fmt.Sprintf("LEFT OUT: %s: %s", t.Name(), fmt.Sprintf(format, arguments...))
	report(t, line)
	if os.Getenv("TEST_NO_SKIPS") == "1" {
		t.Fatal(line)
	}
	t.Skip(line)
}

// LongFormOnly skips a test that belongs to `make acceptance`. It is listed at the end too, but is no failure.
func LongFormOnly(t testing.TB, reason string) {
	t.Helper()
	report(t, fmt.Sprintf("Only in make acceptance: %s: %s", t.Name(), reason))
	t.Skip(reason)
}

// report writes to the file TEST_REPORT, because `go test` hides what a skipped test prints.
func report(t testing.TB, line string) {
	path := os.Getenv("TEST_REPORT")
	if path == "" {
		return
	}
	file, err := os.OpenFile(path, os.O_APPEND|os.O_WRONLY, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer file.Close()
	if _, err := fmt.Fprintln(file, line); err != nil {
		t.Fatal(err)
	}
}
