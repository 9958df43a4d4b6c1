package kubernetes

import (
	"fmt"
	"io"
	"net/http"
	"os/exec"
	"path/filepath"
	"slices"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"k8s.io/client-go/rest"

	"tailwater/tests/testkit"
)

// retention makes the members compact, which tenants may not do.
const retention = "--auto-compaction-retention=10m"

// sharedStore is a cluster of one member with TLS and auth, as hosted control planes share it. Its client is root.
type sharedStore struct {
	store
	url       string
	monitor   *node // the member, with the URL of its metrics and health checks, which needs no certificate
	authority *authority
	root      identity
}

func startSharedStore(t testing.TB, name string, ca *authority, flags ...string) *sharedStore {
	t.Helper()
	address := func(scheme string) string { return fmt.Sprintf("%s://127.0.0.1:%d", scheme, testkit.FreePort(t)) }
	place, server, peer := directory(t), ca.sign(t, name), address("http")
	s := &sharedStore{url: address("https"), monitor: &node{url: address("http")}, authority: ca, root: ca.sign(t, "root")}
	s.monitor.process = process{
		name: name, program: storeProgram(t), log: filepath.Join(place, name+".log"),
		args: append([]string{
			"serve", "--name=" + name, "--data-dir=" + filepath.Join(place, name),
			"--listen-client-urls=" + s.url, "--advertise-client-urls=" + s.url, "--listen-metrics-urls=" + s.monitor.url,
			"--listen-peer-urls=" + peer, "--initial-advertise-peer-urls=" + peer, "--initial-cluster=" + name + "=" + peer,
			"--cert-file=" + server.certificate, "--key-file=" + server.key,
			"--trusted-ca-file=" + ca.file, "--client-cert-auth", "--watch-progress-notify-interval=5s",
		}, flags...),
	}
	t.Cleanup(func() { s.monitor.end(t, syscall.SIGKILL) })
	s.monitor.restart(t)
	s.client = s.connect(t, s.root)
	s.operate(t, "user", "add", "root", "--no-password")
	s.operate(t, "user", "grant-role", "root", "root")
	s.operate(t, "auth", "enable")
	return s
}

// connect returns a client that presents this certificate.
func (s *sharedStore) connect(t testing.TB, as identity) *clientv3.Client {
	t.Helper()
	config, err := rest.TLSConfigFor(&rest.Config{TLSClientConfig: rest.TLSClientConfig{
		CAFile: s.authority.file, CertFile: as.certificate, KeyFile: as.key}})
	check(t, err)
	client, err := clientv3.New(clientv3.Config{Endpoints: []string{s.url}, TLS: config, Logger: zap.NewNop()})
	check(t, err)
	t.Cleanup(func() { client.Close() })
	return client
}

// operate runs tailwater with these words as root, and returns its output. The command must succeed.
func (s *sharedStore) operate(t testing.TB, words ...string) string {
	t.Helper()
	output, err := s.attempt(t, words...)
	if err != nil {
		t.Fatalf("%v: %v\n%s", words, err, output)
	}
	return output
}

// attempt is like operate, but the command may fail.
func (s *sharedStore) attempt(t testing.TB, words ...string) (string, error) {
	connection := []string{"--endpoints=" + s.url, "--cacert=" + s.authority.file, "--cert=" + s.root.certificate,
		"--key=" + s.root.key, "--dial-timeout=30s", "--command-timeout=60s"}
	output, err := exec.CommandContext(within(t), storeProgram(t), slices.Concat(words, connection)...).CombinedOutput()
	return string(output), err
}

// metric adds up the member's samples of a metric that have all of the labels.
func (s *sharedStore) metric(t testing.TB, name string, labels ...string) float64 {
	t.Helper()
	client := http.Client{Timeout: 30 * time.Second}
	response, err := client.Get(s.monitor.url + "/metrics")
	check(t, err)
	defer response.Body.Close()
	equal(t, "the status of /metrics", response.StatusCode, http.StatusOK)
	body, err := io.ReadAll(response.Body)
	check(t, err)
	return sample(string(body), name, labels...)
}

func (s *sharedStore) revision(t testing.TB) int64 {
	t.Helper()
	response, err := s.client.Get(within(t), "any")
	check(t, err)
	return response.Header.Revision
}
