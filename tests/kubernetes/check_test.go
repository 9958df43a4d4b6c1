package kubernetes

import (
	"os"
	"strconv"
	"testing"
	"time"
)

func check(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatalf("unexpected error: %v", err)
	}
}

func equal[T comparable](t testing.TB, what string, got, want T) {
	t.Helper()
	if got != want {
		t.Fatalf("%s is %v, want %v", what, got, want)
	}
}

// eventually waits until the condition holds. The condition also returns a description for the failure message.
func eventually(t testing.TB, limit time.Duration, condition func() (string, bool)) {
	t.Helper()
	var missing string
	for deadline := time.Now().Add(limit); time.Now().Before(deadline); time.Sleep(50 * time.Millisecond) {
		var holds bool
		if missing, holds = condition(); holds {
			return
		}
	}
	t.Fatalf("not within %v: %s", limit, missing)
}

// number returns the integer in an environment variable, with otherwise as the default.
func number(name string, otherwise int) int {
	if value, err := strconv.Atoi(os.Getenv(name)); err == nil {
		return value
	}
	return otherwise
}

// short reports whether to run only the subset that is tested on every commit (SHORT=1).
func short() bool { return os.Getenv("SHORT") == "1" }
