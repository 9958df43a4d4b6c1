// Package cuts cuts the links between running nodes, and checks what etcd's Go client sees. See README.md.
package cuts

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"strconv"
	"testing"
	"time"

	"tailwater/tests/testkit"
)

// patience only guards against hangs.
const patience = 90 * time.Second

var (
	program    = os.Getenv("TAILWATER_BIN")
	isLongForm = os.Getenv("FULL") == "1"
	// noNetwork says why links can't be cut on this machine, or is nil.
	noNetwork error
)

func TestMain(m *testing.M) {
	if noNetwork = testkit.EnterOwnNetwork(); noNetwork == nil {
		noNetwork = becomeRouter()
	}
	m.Run()
}

// needsClusters leaves the test out if this machine can't run it.
func needsClusters(t *testing.T) {
	t.Helper()
	if program == "" {
		testkit.LeftOut(t, "TAILWATER_BIN is not set")
	}
	if noNetwork != nil {
		testkit.LeftOut(t, "it needs ip, nft, and root or user namespaces: %v", noNetwork)
	}
}

// option returns the number in an environment variable.
func option(t *testing.T, name string, byDefault int) int {
	t.Helper()
	text := os.Getenv(name)
	if text == "" {
		return byDefault
	}
	number, err := strconv.Atoi(text)
	if err != nil || number < 0 {
		t.Fatalf("%s=%s is not a count", name, text)
	}
	return number
}

// drawSeed returns SEED, or else a fresh seed.
func drawSeed(t *testing.T) uint64 {
	seed := option(t, "SEED", rand.IntN(1_000_000))
	t.Logf("SEED=%d", seed)
	return uint64(seed)
}

// final marks an error that neither waiting nor another try may hide.
type final struct{ error }

func (f final) Unwrap() error { return f.error }

// await polls until check returns nil. Otherwise it returns the last error.
func await(limit time.Duration, check func() error) error {
	for deadline := time.Now().Add(limit); ; time.Sleep(200 * time.Millisecond) {
		// The last check begins after the deadline, so that a slow one doesn't shorten the limit.
		isLast := time.Now().After(deadline)
		err := check()
		if err == nil || errors.As(err, &final{}) {
			return err
		}
		if isLast {
			return fmt.Errorf("after %v:\n%w", limit.Round(time.Second), err)
		}
	}
}
