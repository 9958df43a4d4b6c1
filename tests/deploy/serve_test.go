package deploy

import (
	"context"
	"crypto/x509"
	"crypto/x509/pkix"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	core "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/runtime"
)

// The chart's containers must start, find each other by name and pass their probes. Every node that serves clients must
// handle writes, reads and watches. The snapshot job and the chart's own test must succeed.
func TestPodsOfTheChartServe(t *testing.T) {
	for _, test := range []struct{ name, set, change string }{
		{"open", "open", "snapshot: {enabled: true}"},
		{"tls", "tls", ""},
		{"minimal", "minimal", ""},
		{"cert-manager", "cert-manager", ""},
		{"cert-manager with a Deployment", "cert-manager", "{fanout: {kind: Deployment}, scopedFanouts: []}"},
		// Leave out containers that run other programs. Three members are enough here.
		{"consensus", "five-members", "{members: {replicas: 3}, snapshot: {keepDays: 0, extraContainers: []}}"},
	} {
		t.Run(test.name, func(t *testing.T) {
			c := begin(t, installed(t, valuesOf(t, test.set, test.change)))
			c.start()
			c.exercise()
			ran := 0
			for _, pod := range c.pods {
				if pod.workload == "" {
					c.run(pod)
					ran++
				}
			}
			if ran == 0 {
				t.Error("the test of the chart did not run")
			}
		})
	}
}

func TestPodsOfKustomizeServe(t *testing.T) {
	for _, overlay := range []string{"tls", "open"} {
		t.Run(overlay, func(t *testing.T) {
			c := begin(t, kustomized(t, root+"/deploy/kustomize/overlays/"+overlay))
			c.start()
			c.exercise()
		})
	}
}

// Kubernetes fills in a pod's IPv6 address without brackets. The chart's own test asks the fanout at its advertised URL.
func TestAFanoutWithAnIPv6AddressServes(t *testing.T) {
	for name, objects := range map[string][]runtime.Object{
		"chart":     installed(t, valuesOf(t, "open", "{members: {replicas: 1}, fanout: {replicas: 1}}")),
		"kustomize": kustomized(t, root+"/deploy/kustomize/overlays/open"),
	} {
		t.Run(name, func(t *testing.T) {
			c := begin(t, objects)
			c.only(release + "-fanout")[0].ip = "[::1]"
			c.writeHosts(of[*core.Service](objects))
			c.start()
			c.exercise()
			for _, pod := range c.pods {
				if pod.workload == "" {
					c.run(pod)
				}
			}
		})
	}
}

// After SIGTERM, a fanout must exit within its grace period, and the watch must resume on another fanout.
func TestAFanoutDrains(t *testing.T) {
	c := begin(t, installed(t, valuesOf(t, "open", "fanout: {replicas: 2}")))
	c.start()
	fanouts := c.only(release + "-fanout")
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	watch := c.client(fanouts...).Watch(ctx, "a")
	writer := c.client(c.only(release)...)
	for i, pod := range fanouts {
		_, err := writer.Put(ctx, "a", pod.name)
		check(t, err)
		response := <-watch
		// A fanout sends progress before it stops.
		for response.IsProgressNotify() {
			response = <-watch
		}
		if response.Err() != nil || len(response.Events) != 1 || string(response.Events[0].Kv.Value) != pod.name {
			t.Fatalf("event %d is %v, %v", i, response.Events, response.Err())
		}
		if i == 1 {
			break
		}
		process := c.processes[pod.name]
		check(t, process.Process.Signal(syscall.SIGTERM))
		began := time.Now()
		_ = process.Wait()
		grace := time.Duration(*pod.spec.TerminationGracePeriodSeconds) * time.Second
		if took := time.Since(began); took > grace {
			t.Errorf("%s took %v to stop, longer than %v", pod.name, took, grace)
		}
	}
}

// The way by hand still works: add a learner, start one more pod with the upgraded chart's arguments, promote it,
// and restart the other pods with those arguments.
func TestAMemberIsAdded(t *testing.T) {
	const alone = "{fanout: {enabled: false}, members: {heal: false}}"
	c := begin(t, installed(t, valuesOf(t, "open", alone)))
	c.start()
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	api := c.client(c.serving()...)
	url := "http://tailwater-3.tailwater-peers.etcd.svc.cluster.local:2380"
	var added *clientv3.MemberAddResponse
	// Membership changes are rejected until the members have been connected for a while.
	check(t, insist(ctx, func() (err error) {
		added, err = api.MemberAddAsLearner(ctx, []string{url})
		return err
	}))
	c.apply(upgraded(t, valuesOf(t, "open", alone, "members: {replicas: 4}")))
	pods := c.nodes()
	c.startPod(pods[3])
	check(t, insist(ctx, func() error {
		_, err := api.MemberPromote(ctx, added.Member.ID)
		return err
	}))
	c.awaitReady(pods[3])
	for _, pod := range []*pod{pods[2], pods[1], pods[0]} {
		process := c.processes[pod.name]
		check(t, process.Process.Signal(syscall.SIGTERM))
		_ = process.Wait()
		c.startPod(pod)
		c.awaitReady(pod)
	}
	c.exercise()
	members, err := api.MemberList(ctx)
	check(t, err)
	if len(members.Members) != 4 || slices.ContainsFunc(members.Members, func(one *etcdserverpb.Member) bool { return one.IsLearner }) {
		t.Errorf("the members are %v", members.Members)
	}
}

// Runs kubeadm's static pod under the program name etcd, with certificates like kubeadm's.
func TestKubeadmsStaticPodServes(t *testing.T) {
	text := read(t, root+"/deploy/kubeadm/static-pod.yaml")
	text = strings.NewReplacer("10.0.0.1", "127.0.1.1", "NODE", "control-plane").Replace(text)
	objects, err := decode(text)
	check(t, err)
	c := begin(t, objects)
	pki := filepath.Join(c.dir, "host", "etc/kubernetes/pki/etcd")
	signer := authority(t, "etcd-ca")
	both := []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth}
	node := x509.Certificate{
		Subject: pkix.Name{CommonName: "control-plane"}, DNSNames: []string{"control-plane", "localhost"}, ExtKeyUsage: both,
		IPAddresses: []net.IP{net.ParseIP("127.0.0.1"), net.ParseIP("127.0.1.1")},
	}
	for _, name := range []string{"server", "peer"} {
		sign(t, node, &signer).write(t, filepath.Join(pki, name+".crt"), filepath.Join(pki, name+".key"))
	}
	check(t, os.WriteFile(filepath.Join(pki, "ca.crt"), signer.pem(), 0o644))
	// Put the client certificate where cluster.client looks for it.
	client := sign(t, x509.Certificate{
		Subject: pkix.Name{CommonName: "kube-apiserver-etcd-client", Organization: []string{"kubeadm:cluster-admins"}}, ExtKeyUsage: both[1:],
	}, &signer)
	secret := filepath.Join(c.dir, "secrets", "apiserver-client")
	client.write(t, filepath.Join(secret, "tls.crt"), filepath.Join(secret, "tls.key"))
	check(t, os.WriteFile(filepath.Join(secret, "ca.crt"), signer.pem(), 0o644))
	c.start()
	pod := c.nodes()[0]
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	api := c.client(pod)
	_, err = api.Put(ctx, "/registry/a", "b")
	check(t, err)
	members, err := api.MemberList(ctx)
	check(t, err)
	if len(members.Members) != 1 || !slices.Equal(members.Members[0].ClientURLs, []string{"https://127.0.1.1:2379"}) {
		t.Errorf("the members are %v", members.Members)
	}
}
