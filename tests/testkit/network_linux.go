package testkit

import (
	"os"
	"os/exec"
	"strings"
	"syscall"
)

// ownNetworkFlag is the first argument of the copy of a test program that has a network namespace of its own.
const ownNetworkFlag = "-in-own-network"

// EnterOwnNetwork lets the tests run in a new network namespace, so that they can't change or reach the machine's
// network. Call it first in TestMain. It starts a copy of the program there, and returns nil only in that copy. An
// error means that this machine allows no such namespace.
func EnterOwnNetwork() error {
	if len(os.Args) > 1 && os.Args[1] == ownNetworkFlag {
		os.Args = append(os.Args[:1], os.Args[2:]...)
		return nil
	}
	inner := inOwnNetwork()
	if err := inner.Start(); err != nil {
		return err
	}
	if inner.Wait() != nil {
		os.Exit(1)
	}
	os.Exit(0)
	return nil
}

func inOwnNetwork() *exec.Cmd {
	inner := exec.Command("/proc/self/exe", append([]string{ownNetworkFlag}, os.Args[1:]...)...)
	inner.Stdout, inner.Stderr = os.Stdout, os.Stderr
	// No proxy can be reached from there.
	for _, variable := range os.Environ() {
		if name, _, _ := strings.Cut(variable, "="); !strings.HasSuffix(strings.ToLower(name), "_proxy") {
			inner.Env = append(inner.Env, variable)
		}
	}
	inner.SysProcAttr = &syscall.SysProcAttr{Cloneflags: syscall.CLONE_NEWNET, Pdeathsig: syscall.SIGKILL}
	if os.Getuid() != 0 {
		inner.SysProcAttr.Cloneflags |= syscall.CLONE_NEWUSER
		inner.SysProcAttr.UidMappings = []syscall.SysProcIDMap{{HostID: os.Getuid(), Size: 1}}
		inner.SysProcAttr.GidMappings = []syscall.SysProcIDMap{{HostID: os.Getgid(), Size: 1}}
	}
	return inner
}
