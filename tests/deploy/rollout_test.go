package deploy

import (
	"fmt"
	"strings"
	"testing"

	apps "k8s.io/api/apps/v1"
	core "k8s.io/api/core/v1"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
)

// membersIn returns a pod for each word of states, which is ready, down, ending or gone.
func membersIn(states string) []runtime.Object {
	var pods []runtime.Object
	for i, state := range strings.Fields(states) {
		pod := &core.Pod{TypeMeta: meta.TypeMeta{Kind: "Pod"}, ObjectMeta: meta.ObjectMeta{Name: fmt.Sprint("store-", i)}}
		pod.Status.Conditions = []core.PodCondition{{Type: core.PodReady, Status: core.ConditionTrue}}
		switch state {
		case "gone":
			continue
		case "down":
			pod.Status.Conditions[0].Status = core.ConditionFalse
		case "ending":
			pod.DeletionTimestamp = new(meta.Now())
		}
		pods = append(pods, pod)
	}
	return pods
}

// Kubernetes replaces the last member even while an earlier one is down, which leaves one of three.
func TestAnUpgradeRestartsNoMemberWhileAnotherIsDown(t *testing.T) {
	const debug = "members: {logLevel: debug}"
	asIs := func(*apps.StatefulSet) {}
	rolling := func(set *apps.StatefulSet) { set.Status.UpdateRevision = "next" }
	unmarked := func(set *apps.StatefulSet) { delete(set.Annotations, "tailwater/template") }
	for i, c := range []struct {
		live                     func(*apps.StatefulSet)
		members, values, refusal string
	}{
		{asIs, "ready ready ready", debug, ""},
		{asIs, "down ready ready", debug, "store-0 is not ready"},
		{asIs, "gone ending ready", debug, "store-0 and store-1 are not ready"},
		{asIs, "ready ready down", debug, "members.forceRevision=2"},
		{asIs, "down ready ready", "members: {logLevel: debug, forceRevision: 2}", ""},
		{asIs, "down ready ready", "members: {logLevel: debug, forceRevision: 1}", "store-0"},
		{asIs, "down ready ready", "{members: {replicas: 5}, fanout: {logLevel: debug}}", ""},
		{asIs, "down ready ready", "{members: {logLevel: debug}, recovery: {mode: stop}}", ""},
		{asIs, "down down down", debug, ""},
		{rolling, "ready ready down", debug, ""},
		{rolling, "down ready down", debug, "store-0"},
		{unmarked, "down ready ready", "{}", "store-0"},
	} {
		objects := installed(t, valuesOf(t, "tls-secrets"))
		for _, set := range of[*apps.StatefulSet](objects) {
			c.live(set)
		}
		_, _, err := renderWith(upgrade, valuesOf(t, "tls-secrets", c.values), stored(t, append(objects, membersIn(c.members)...)))
		if (err == nil) != (c.refusal == "") || !strings.Contains(fmt.Sprint(err), c.refusal) {
			t.Errorf("case %d, %s with %s: got %v", i, c.members, c.values, err)
		}
	}
}
