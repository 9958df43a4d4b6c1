package deploy

import (
	"fmt"
	"maps"
	"strings"
	"testing"

	apps "k8s.io/api/apps/v1"
	core "k8s.io/api/core/v1"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
)

// variableOf returns the value of a variable in each workload that has it.
func variableOf(t *testing.T, objects []runtime.Object, name string) map[string]string {
	found := map[string]string{}
	for _, pod := range podsOf(objects) {
		if value, ok := pod.variables(t, pod.spec.Containers[0])[name]; ok {
			found[pod.workload] = value
		}
	}
	return found
}

func TestTheChartAsksForTLSOrAnOpenStore(t *testing.T) {
	// The second is what `--reuse-values` makes of the values of 0.6.0.
	for _, values := range []string{"allowUnsafe: {openStore: false}", "allowUnsafe: null"} {
		_, _, err := renderWith(upgrade, valuesOf(t, "open", values), nil)
		if text := fmt.Sprint(err); !strings.Contains(text, "tls.enabled=true") || !strings.Contains(text, "allowUnsafe.openStore=true") {
			t.Errorf("%s: %v", values, err)
		}
		upgraded(t, valuesOf(t, "tls-secrets", values))
	}
}

func TestRunningMembersKeepTheirScheme(t *testing.T) {
	for before, after := range map[string]string{"open": "tls", "tls": "open"} {
		for ready := range int32(2) {
			objects := installed(t, valuesOf(t, before))
			of[*apps.StatefulSet](objects)[0].Status.ReadyReplicas = ready
			_, _, err := renderWith(upgrade, valuesOf(t, after), stored(t, objects))
			if strings.Contains(fmt.Sprint(err), "can't change while members run") != (ready > 0) {
				t.Errorf("from %s to %s with %d ready: %v", before, after, ready, err)
			}
		}
	}
}

func TestOnlyTheNodesThatNeedItAllowSomethingUnsafe(t *testing.T) {
	const plain = `{allowUnsafe: {plainArchive: true}, archive: {url: "s3://a"}}`
	const restoring = `archive: {url: "s3://a", keySecret: key, restore: true}`
	for _, test := range []struct {
		objects []runtime.Object
		wanted  map[string]string
	}{
		{installed(t, valuesOf(t, "tls", "allowUnsafe: {openStore: true}")), nil},
		{installed(t, valuesOf(t, "tls", plain)), map[string]string{"tailwater": "plain-archive", "tailwater-fanout": "plain-archive"}},
		{installed(t, valuesOf(t, "open")), map[string]string{"tailwater": "open-peers"}},
		{
			installed(t, valuesOf(t, "relays-and-scopes", plain)),
			map[string]string{"tailwater": "open-peers,plain-archive", "tailwater-relay": "open-peers,plain-archive"},
		},
		{
			installed(t, valuesOf(t, "tls", "members: {replicas: 1, persistence: {enabled: false}}")),
			map[string]string{"tailwater-fanout": "empty-cluster"},
		},
		{installed(t, valuesOf(t, "tls", "{"+restoring+"}")), nil},
		{
			installed(t, valuesOf(t, "tls", "{allowUnsafe: {emptyArchive: true}, "+restoring+"}")),
			map[string]string{"tailwater": "empty-cluster"},
		},
		{
			installed(t, valuesOf(t, "tls", "{allowUnsafe: {otherArchive: true, incompleteArchive: true}, "+restoring+"}")),
			map[string]string{"tailwater": "other-archive,incomplete-archive"},
		},
		{kustomized(t, root+"/deploy/kustomize/overlays/tls"), nil},
		{kustomized(t, root+"/deploy/kustomize/overlays/open"), map[string]string{"tailwater": "open-peers"}},
	} {
		if found := variableOf(t, test.objects, "TAILWATER_ALLOW_UNSAFE"); !maps.Equal(found, test.wanted) {
			t.Errorf("got %v, want %v", found, test.wanted)
		}
	}
}

func TestOnlyAnArchiveWithoutAKeyGoesOnWithoutOne(t *testing.T) {
	const plain = `archive: {url: "s3://a"}`
	for before, goesOn := range map[string]bool{
		`{archive: {url: "s3://a"}, allowUnsafe: {plainArchive: true}}`: true,
		`{archive: {url: "s3://b"}, allowUnsafe: {plainArchive: true}}`: false,
		`archive: {url: "s3://a", keySecret: key}`:                      false,
		`{}`: false,
	} {
		live := stored(t, installed(t, valuesOf(t, "tls", before)))
		if _, _, err := renderWith(upgrade, valuesOf(t, "tls", plain), live); (err == nil) != goesOn {
			t.Errorf("after %s: %v", before, err)
		}
	}
}

// With auth enabled, a peer port takes a certificate from the clients' authority only if it names the nodes.
func TestOneAuthorityForAllNamesTheNodes(t *testing.T) {
	const name = "TAILWATER_PEER_CERT_ALLOWED_HOSTNAME"
	const oneIssuer = "tls: {certManager: {issuerRef: {name: tailwater-client-ca}, peerIssuerRef: {name: tailwater-client-ca}}}"
	for peers, wanted := range map[string]int{"same": 1, "other": 0} {
		var secrets []runtime.Object
		for secret, authority := range map[string]string{"store-server-tls": "same", "store-peer-tls": peers} {
			secrets = append(secrets, &core.Secret{
				TypeMeta: meta.TypeMeta{Kind: "Secret"}, ObjectMeta: meta.ObjectMeta{Name: secret},
				Data: map[string][]byte{"ca.crt": []byte(authority)},
			})
		}
		manifests, _, err := renderWith(upgrade, valuesOf(t, "tls-secrets"), stored(t, secrets))
		check(t, err)
		if count := strings.Count(manifests, name); count != wanted {
			t.Errorf("with the %s authority, %d workloads name the nodes", peers, count)
		}
	}
	// The program takes only one of the two flags.
	own := installed(t, valuesOf(t, "tls", oneIssuer, "members: {extraArgs: [--peer-cert-allowed-cn=a]}"))
	if found := variableOf(t, own, name); len(found) > 0 {
		t.Errorf("the chart adds %v to the operator's names", found)
	}

	const small = "{members: {replicas: 1}, fanout: {replicas: 1}, relay: {enabled: true, replicas: 1}}"
	objects := installed(t, valuesOf(t, "tls", small, oneIssuer))
	if found := variableOf(t, objects, name); len(found) != 2 {
		t.Errorf("only %v name the nodes", found)
	}
	// The issuer comes from a release that makes its own. Of two certificates with one name, the later one counts.
	var all []runtime.Object
	for _, object := range installed(t, valuesOf(t, "tls")) {
		if object.GetObjectKind().GroupVersionKind().Group == "cert-manager.io" {
			all = append(all, object)
		}
	}
	c := begin(t, append(all, objects...))
	c.start()
	c.exercise()
}
