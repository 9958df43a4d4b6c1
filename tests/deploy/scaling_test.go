package deploy

import (
	"fmt"
	"strings"
	"testing"

	apps "k8s.io/api/apps/v1"
	batch "k8s.io/api/batch/v1"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
)

func TestTheLastChangeSetsTheNumberOfFanouts(t *testing.T) {
	const autoscaling = "fanout: {autoscaling: {enabled: true}}"
	for _, c := range [][3]string{
		{"{}", "{}", "7 pods, 0 hooks"},
		{"{}", "fanout: {replicas: 3}", "3 pods, 1 hooks"},
		{"{}", autoscaling, "7 pods, 0 hooks"},
		{autoscaling, "{}", "7 pods, 1 hooks"},
		{"{}", "members: {directory: other}", "Only a recovery changes it"},
		{"recovery: {mode: survivor, survivor: 1}", "{}", "set recovery.mode=stop first"},
		{"recovery: {mode: stop}", "members: {directory: other}", "Only a recovery changes it"},
		{"recovery: {mode: stop}", "{}", "7 pods, 0 hooks"},
	} {
		objects := installed(t, valuesOf(t, "open", c[0]))
		fanouts := of[*apps.Deployment](objects)[0]
		fanouts.Spec.Replicas = new(int32(7))
		fanouts.ManagedFields = []meta.ManagedFieldsEntry{{Manager: "kubectl", FieldsV1: meta.NewFieldsV1(`{"f:spec":{"f:replicas":{}}}`)}}
		manifests, _, err := renderWith(upgrade, valuesOf(t, "open", c[1]), stored(t, objects))
		got := fmt.Sprint(err)
		if err == nil {
			objects, err = decode(manifests)
			check(t, err)
			got = fmt.Sprintf("%d pods, %d hooks", *of[*apps.Deployment](objects)[0].Spec.Replicas, len(of[*batch.Job](objects)))
		}
		if !strings.Contains(got, c[2]) {
			t.Errorf("%q: got %s", c, got)
		}
	}
}

// A pod lists its own URLs if the members serve no clients, and with --advertise-tier.
func TestTheMemberListOutlivesAPod(t *testing.T) {
	for _, roles := range []string{"all", "consensus"} {
		values := valuesOf(t, "open", "gateway: {enabled: true}", "members: {roles: "+roles+"}")
		for _, tier := range of[*apps.Deployment](installed(t, values)) {
			args := strings.Join(tier.Spec.Template.Spec.Containers[0].Args, " ")
			service := fmt.Sprintf("://%s.%s.svc.cluster.local:2379", tier.Name, namespace)
			if !strings.Contains(args, "://$(POD_IP):2379") || !strings.Contains(args, service) {
				t.Errorf("%s: %s has %s", roles, tier.Name, args)
			}
		}
	}
}

func TestAnExtraVariableReplacesTheChartsOwn(t *testing.T) {
	values := valuesOf(t, "open", "fanout: {extraEnv: [{name: TAILWATER_UPSTREAM_POLICY, value: strict}]}")
	var got []string
	for _, variable := range of[*apps.Deployment](installed(t, values))[0].Spec.Template.Spec.Containers[0].Env {
		if variable.Name == "TAILWATER_UPSTREAM_POLICY" {
			got = append(got, variable.Value)
		}
	}
	if fmt.Sprint(got) != "[strict]" {
		t.Errorf("the policies are %v", got)
	}
}

func TestWatchersGetNoUnaskedProgressUnlessAValueSaysSo(t *testing.T) {
	for change, wanted := range map[string]string{
		"{}":                              "false",
		"fanout: {progressOnClose: true}": "true",
		"fanout: {rebalance: false}":      "",
	} {
		for _, tier := range of[*apps.Deployment](installed(t, valuesOf(t, "open", "gateway: {enabled: true}", change))) {
			got := ""
			for _, variable := range tier.Spec.Template.Spec.Containers[0].Env {
				if variable.Name == "TAILWATER_PROGRESS_ON_CLOSE" {
					got = variable.Value
				}
			}
			if got != wanted {
				t.Errorf("%s: %s has %q", change, tier.Name, got)
			}
		}
	}
}

func oneLine(text string) string { return strings.Join(strings.Fields(text), " ") }

func TestOnlyFanoutsAndRelaysAreToldThatTheirUpstreamsAreEqual(t *testing.T) {
	manifests, _, err := render(valuesOf(t, "open", "gateway: {enabled: true}", "relay: {enabled: true}"))
	check(t, err)
	if count := strings.Count(oneLine(manifests), "TAILWATER_UPSTREAM_POLICY value: equal"); count != 2 {
		t.Errorf("%d workloads have the policy", count)
	}
}

func TestTheNotesAdviseRelaysFromSixteenFanouts(t *testing.T) {
	for change, wanted := range map[string]string{
		"{fanout: {replicas: 15}}":                                   "",
		"{fanout: {replicas: 16}}":                                   "relay.replicas=2",
		"{fanout: {autoscaling: {enabled: true, maxReplicas: 101}}}": "relay.replicas=3",
		"{fanout: {replicas: 100}, relay: {enabled: true}}":          "",
		"{fanout: {replicas: 200}, relay: {enabled: true}}":          "relay.replicas=4",
	} {
		manifests, notes, err := render(valuesOf(t, "open", change))
		check(t, err)
		if strings.Contains(notes, "relay.replicas") != (wanted != "") || !strings.Contains(notes, wanted) {
			t.Errorf("%s: the notes are %s", change, notes)
		}
		if strings.Contains(manifests, "component: relay") != strings.Contains(change, "relay") {
			t.Errorf("%s: the advice must add no relays", change)
		}
	}
}
