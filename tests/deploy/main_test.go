// Package deploy tests the files in deploy/ without a Kubernetes cluster or a container engine. TAILWATER_BIN names the
// server binary.
//
// Helm's library lints the chart and renders it with each of values/*.yaml. Invalid values must be rejected. All
// objects, including those for the Prometheus operator and cert-manager, are decoded strictly, and their references,
// flags and variables are checked. Rules and dashboards are evaluated against running nodes.
//
// Containers run as local processes with their exact arguments, expanded variables and generated certificates. For
// that, the tests use their own network and mount namespaces, where /etc/hosts replaces cluster DNS. If namespaces are
// unavailable, those tests are skipped and reported.
//
// run.sh also builds the image's root filesystem with deploy/rootfs.sh and runs the program in it.
package deploy

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"testing"

	"golang.org/x/sys/unix"

	"tailwater/tests/testkit"
)

// hostsVariable is set inside the new namespaces. It names the file that is mounted over /etc/hosts.
const hostsVariable = "DEPLOY_HOSTS"

// unusable is the exit status when the namespaces can't be set up, such as in a chroot whose root isn't a mount point.
const unusable = 77

// TestMain runs the tests in a network namespace, so that pods can use the ports and names from their manifests.
func TestMain(m *testing.M) {
	if os.Getenv(hostsVariable) != "" {
		if err := enterNetwork(); err != nil {
			fmt.Fprintln(os.Stderr, "this network can't be used:", err)
			os.Exit(unusable)
		}
		os.Exit(m.Run())
	}
	status, err := runInNetwork()
	if err == nil {
		os.Exit(status)
	}
	fmt.Printf("LEFT OUT: the processes of deploy/ (no network of their own here: %v)\n", err)
	os.Exit(m.Run())
}

// runInNetwork re-executes this program in new namespaces.
func runInNetwork() (int, error) {
	hosts, err := os.CreateTemp("", "hosts")
	if err != nil {
		return 0, err
	}
	hosts.Close()
	defer os.Remove(hosts.Name())
	var all error
	for _, flags := range []uintptr{0, syscall.CLONE_NEWUSER} {
		if flags == 0 && os.Geteuid() != 0 {
			continue
		}
		again := exec.Command("/proc/self/exe", os.Args[1:]...)
		again.Env = append(os.Environ(), hostsVariable+"="+hosts.Name())
		again.Stdin, again.Stdout, again.Stderr = os.Stdin, os.Stdout, os.Stderr
		again.SysProcAttr = &syscall.SysProcAttr{
			Cloneflags: flags | syscall.CLONE_NEWNET | syscall.CLONE_NEWNS,
			Pdeathsig:  syscall.SIGKILL,
		}
		if flags != 0 {
			again.SysProcAttr.UidMappings = []syscall.SysProcIDMap{{HostID: os.Getuid(), Size: 1}}
			again.SysProcAttr.GidMappings = []syscall.SysProcIDMap{{HostID: os.Getgid(), Size: 1}}
		}
		err := again.Start()
		if err != nil {
			all = errors.Join(all, err)
			continue
		}
		var ended *exec.ExitError
		if err := again.Wait(); err != nil && !errors.As(err, &ended) {
			return 0, err
		}
		if status := again.ProcessState.ExitCode(); status != unusable {
			return status, nil
		}
		all = errors.Join(all, errors.New("it can't be used"))
	}
	return 0, all
}

// enterNetwork brings up the loopback device and mounts the hosts file.
func enterNetwork() error {
	socket, err := unix.Socket(unix.AF_INET, unix.SOCK_DGRAM, 0)
	if err != nil {
		return err
	}
	defer unix.Close(socket)
	request, err := unix.NewIfreq("lo")
	if err != nil {
		return err
	}
	if err := unix.IoctlIfreq(socket, unix.SIOCGIFFLAGS, request); err != nil {
		return err
	}
	request.SetUint16(request.Uint16() | unix.IFF_UP)
	if err := unix.IoctlIfreq(socket, unix.SIOCSIFFLAGS, request); err != nil {
		return err
	}
	if err := unix.Mount("", "/", "", unix.MS_REC|unix.MS_PRIVATE, ""); err != nil {
		return err
	}
	return unix.Mount(os.Getenv(hostsVariable), "/etc/hosts", "", unix.MS_BIND, "")
}

// program returns the path of the server binary. It skips the test if TAILWATER_BIN isn't set.
func program(t testing.TB) string {
	t.Helper()
	named := os.Getenv("TAILWATER_BIN")
	if named == "" {
		testkit.LeftOut(t, "TAILWATER_BIN names no program to start")
	}
	found, err := exec.LookPath(named)
	check(t, err)
	found, err = filepath.Abs(found)
	check(t, err)
	return found
}

func check(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatalf("unexpected error: %v", err)
	}
}

func read(t testing.TB, path string) string {
	t.Helper()
	text, err := os.ReadFile(path)
	check(t, err)
	return string(text)
}

// glob returns the matching files. It fails the test if a pattern has no match.
func glob(t testing.TB, patterns ...string) []string {
	t.Helper()
	var all []string
	for _, pattern := range patterns {
		found, err := filepath.Glob(pattern)
		check(t, err)
		if len(found) == 0 {
			t.Fatalf("%s: there is no such file", pattern)
		}
		all = append(all, found...)
	}
	return all
}
