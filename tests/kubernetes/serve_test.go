package kubernetes

import (
	"context"
	"encoding/json"
	"fmt"
	"net"
	"os"
	"os/signal"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"github.com/spf13/pflag"
	"k8s.io/apiextensions-apiserver/pkg/cmd/server/options"
	genericapiserver "k8s.io/apiserver/pkg/server"
	"k8s.io/client-go/informers"
	"k8s.io/client-go/kubernetes"
	"k8s.io/klog/v2"
)

// If apiServerVariable is set, this binary runs as an API server and treats its arguments as the server's flags.
const apiServerVariable = "KUBERNETES_TEST_API_SERVER"

// fakeKubeconfig points to a nonexistent main API server. Extension servers require one, but these tests never use it.
const fakeKubeconfig = `{"apiVersion":"v1","kind":"Config","current-context":"none",
"clusters":[{"name":"none","cluster":{"server":"http://127.0.0.1:1"}}],
"contexts":[{"name":"none","context":{"cluster":"none","user":"none"}}],"users":[{"name":"none","user":{}}]}`

func TestMain(m *testing.M) {
	if os.Getenv(apiServerVariable) == "" {
		os.Exit(m.Run())
	}
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	if err := serve(ctx, os.Args[1:]); err != nil {
		klog.ErrorS(err, "the API server ended")
		os.Exit(1)
	}
}

// serve mirrors the main program of k8s.io/apiextensions-apiserver. It also adds events and leases, and prints its
// connection details once it is ready.
func serve(ctx context.Context, arguments []string) error {
	place, err := os.MkdirTemp("", "k8s-apiserver-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(place)
	kubeconfig := filepath.Join(place, "kubeconfig")
	if err := os.WriteFile(kubeconfig, []byte(fakeKubeconfig), 0o600); err != nil {
		return err
	}

	o := options.NewCustomResourceDefinitionsServerOptions(os.Stdout, os.Stderr)
	flags := pflag.NewFlagSet("apiserver", pflag.ContinueOnError)
	o.AddFlags(flags)
	eventTTL := flags.Duration("event-ttl", time.Hour, "how long events are kept, as kube-apiserver's flag")
	flags.DurationVar(checkPeriod(), "consistency-check-period", *checkPeriod(), "how often the watch cache is compared with the store")
	err = flags.Parse(append([]string{
		"--kubeconfig=" + kubeconfig, "--authentication-kubeconfig=" + kubeconfig,
		"--authorization-kubeconfig=" + kubeconfig, "--authentication-skip-lookup",
		"--cert-dir=" + place, "--bind-address=127.0.0.1",
		// Disable features that need the main API server, and request limits that would hide the store's limits.
		"--enable-priority-and-fairness=false", "--max-requests-inflight=0", "--max-mutating-requests-inflight=0",
		"--disable-admission-plugins=NamespaceLifecycle,MutatingAdmissionWebhook,ValidatingAdmissionWebhook," +
			"ValidatingAdmissionPolicy,MutatingAdmissionPolicy",
		"--storage-media-type=application/vnd.kubernetes.protobuf",
	}, arguments...))
	if err != nil {
		return err
	}
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return err
	}
	serving := o.RecommendedOptions.SecureServing
	serving.Listener, serving.BindPort = listener, listener.Addr().(*net.TCPAddr).Port
	if err := o.ServerRunOptions.ComponentGlobalsRegistry.Set(); err != nil {
		return err
	}
	if err := o.Complete(); err != nil {
		return err
	}
	if err := o.Validate(); err != nil {
		return err
	}
	server, err := build(o, *eventTTL)
	if err != nil {
		return err
	}
	if err := server.AddPostStartHook("tell-the-test", func(genericapiserver.PostStartHookContext) error {
		loopback := server.LoopbackClientConfig
		return json.NewEncoder(os.Stdout).Encode(connection{
			Host: loopback.Host, ServerName: loopback.ServerName, Token: loopback.BearerToken, CA: loopback.CAData,
		})
	}); err != nil {
		return err
	}
	return server.PrepareRun().RunWithContext(ctx)
}

func build(o *options.CustomResourceDefinitionsServerOptions, eventTTL time.Duration) (*genericapiserver.GenericAPIServer, error) {
	config, err := o.Config()
	if err != nil {
		return nil, err
	}
	// This library has no OpenAPI schemas for events and leases.
	openAPI := config.GenericConfig.OpenAPIV3Config
	openAPI.IgnorePrefixes = append(openAPI.IgnorePrefixes, "/api/v1", "/apis/coordination.k8s.io")
	config.GenericConfig.SkipOpenAPIInstallation = true
	// Readiness would wait for informers on the nonexistent main API server, so substitute a factory without any.
	client, err := kubernetes.NewForConfig(config.GenericConfig.LoopbackClientConfig)
	if err != nil {
		return nil, err
	}
	config.GenericConfig.SharedInformerFactory = informers.NewSharedInformerFactory(client, 0)
	server, err := config.Complete().New(genericapiserver.NewEmptyDelegate())
	if err != nil {
		return nil, err
	}
	if err := installBuiltins(server.GenericAPIServer, o.RecommendedOptions.Etcd, eventTTL); err != nil {
		return nil, fmt.Errorf("events and leases: %w", err)
	}
	return server.GenericAPIServer, nil
}
