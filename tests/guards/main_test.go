// Package guards checks that every node refuses what its members refuse. See README.md.
package guards

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"strings"
	"testing"
	"time"

	"tailwater/tests/testkit"
)

const (
	// public is the address that stands for other machines. A connection to it also comes from it.
	public = "192.0.2.1"
	local  = "127.0.0.1"
	// patience only guards against hangs. It is also how long a new rule may take to reach a node.
	patience = 30 * time.Second
)

var (
	program = os.Getenv("TAILWATER_BIN")
	// noNetwork says why the tests have no network of their own, or is nil.
	noNetwork error
)

func TestMain(m *testing.M) {
	if noNetwork = testkit.EnterOwnNetwork(); noNetwork == nil {
		ip := exec.Command("ip", "-batch", "-")
		ip.Stdin = strings.NewReader("link set lo up\naddress add " + public + "/32 dev lo\n")
		noNetwork = ip.Run()
	}
	m.Run()
}

// needsNodes leaves the test out if this machine can't run it.
func needsNodes(t *testing.T) {
	t.Helper()
	if program == "" {
		testkit.LeftOut(t, "TAILWATER_BIN is not set")
	}
	if noNetwork != nil {
		testkit.LeftOut(t, "it needs ip, and root or user namespaces: %v", noNetwork)
	}
}

// final marks an error that waiting may not hide.
type final struct{ error }

// await polls until check returns nil. Otherwise it returns the last error.
func await(check func() error) error {
	for deadline := time.Now().Add(patience); ; time.Sleep(250 * time.Millisecond) {
		err := check()
		if err == nil || errors.As(err, &final{}) {
			return err
		}
		if time.Now().After(deadline) {
			return fmt.Errorf("after %v: %w", patience, err)
		}
	}
}

// must returns a value that only a broken machine can fail to make.
func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}
