package kubernetes

import (
	"fmt"
	"os"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"k8s.io/client-go/rest"
	"k8s.io/client-go/util/cert"

	"tailwater/tests/testkit"
)

// needKubeAPIServer skips the test unless it has the released kube-apiserver, and Tailwater as its own source of data.
func needKubeAPIServer(t *testing.T) {
	t.Helper()
	if onEtcd() || os.Getenv("MIRROR") != "" {
		t.Skip("only on tailwater's own cells")
	}
	if short() || os.Getenv("KUBERNETES_DIR") == "" {
		testkit.LongFormOnly(t, "needs kube-apiserver in KUBERNETES_DIR")
	}
}

// startKubeAPIServer starts the released kube-apiserver in KUBERNETES_DIR, and waits until it serves. Unlike
// startAPIServer's server, it has all built-in resources.
func startKubeAPIServer(t testing.TB, store *node) *apiServer {
	t.Helper()
	s := newKubeAPIServer(t, "kube-apiserver", "--etcd-servers="+store.url,
		// The API server only advertises a loopback address if it doesn't maintain its own Service's endpoints.
		"--advertise-address=127.0.0.1", "--endpoint-reconciler-type=none")
	s.start(t)
	s.awaitKubeReady(t)
	return s
}

// newKubeAPIServer prepares a kube-apiserver and its clients, but doesn't start it. Its port and credentials stay the
// same across restarts.
func newKubeAPIServer(t testing.TB, name string, flags ...string) *apiServer {
	t.Helper()
	place := directory(t)
	file := func(name string, content []byte) string {
		path := filepath.Join(place, name)
		check(t, os.WriteFile(path, content, 0o600))
		return path
	}
	certificate, key, err := cert.GenerateSelfSignedCertKey("127.0.0.1", nil, nil)
	check(t, err)
	keyFile := file("key.pem", key)
	token := text(32)
	port := testkit.FreePort(t)
	s := &apiServer{process: process{
		name:    name,
		program: filepath.Join(os.Getenv("KUBERNETES_DIR"), "kube-apiserver"),
		log:     filepath.Join(place, name+".log"),
		args: append([]string{
			"--bind-address=127.0.0.1", fmt.Sprintf("--secure-port=%d", port),
			"--service-cluster-ip-range=10.96.0.0/24",
			"--tls-cert-file=" + file("certificate.pem", certificate), "--tls-private-key-file=" + keyFile,
			"--token-auth-file=" + file("tokens.csv", []byte(token+",admin,admin,system:masters\n")),
			"--service-account-issuer=https://kubernetes.default.svc",
			"--service-account-key-file=" + keyFile, "--service-account-signing-key-file=" + keyFile,
			// No controller creates the service account that this plugin requires of a pod.
			"--disable-admission-plugins=ServiceAccount",
		}, flags...),
	}}
	t.Cleanup(func() { s.end(t, syscall.SIGKILL) })
	s.connect(t, &rest.Config{
		Host: fmt.Sprintf("https://127.0.0.1:%d", port), BearerToken: token, QPS: -1,
		TLSClientConfig: rest.TLSClientConfig{CAData: certificate},
	})
	return s
}

// awaitKubeReady waits until a kube-apiserver is ready and has created the test namespace.
func (s *apiServer) awaitKubeReady(t testing.TB) {
	t.Helper()
	for _, path := range []string{"/readyz", "/api/v1/namespaces/" + namespace} {
		eventually(t, 3*time.Minute, func() (string, bool) {
			if !s.running() {
				t.Fatalf("%s has ended; the end of its log:\n%s", s.name, s.tail())
			}
			_, err := s.get(path, 10*time.Second)
			return fmt.Sprintf("%s serves: %v", s.name, err), err == nil
		})
	}
}
