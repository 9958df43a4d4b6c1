package deploy

import (
	"context"
	"fmt"
	"os"
	"reflect"
	"slices"
	"strings"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"
	apps "k8s.io/api/apps/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime"
)

func TestAnUpgradeEndsTheFoundingAndRestartsNoMember(t *testing.T) {
	first, later := installed(t, valuesOf(t, "open")), upgraded(t, valuesOf(t, "open", "members: {replicas: 5}"))
	if !reflect.DeepEqual(of[*apps.StatefulSet](first)[0].Spec.Template, of[*apps.StatefulSet](later)[0].Spec.Template) {
		t.Error("the members' pods have changed")
	}
	if !reflect.DeepEqual(of[*apps.Deployment](first)[0].Spec.Template, of[*apps.Deployment](later)[0].Spec.Template) {
		t.Error("the fanouts' pods have changed")
	}
	const state = "TAILWATER_INITIAL_CLUSTER_STATE"
	volatile := upgraded(t, valuesOf(t, "open", "members: {replicas: 1, persistence: {enabled: false}}"))
	got := []string{podsOf(first)[0].environment[state], podsOf(later)[0].environment[state], podsOf(volatile)[0].environment[state]}
	if !slices.Equal(got, []string{"new", "existing", "new"}) {
		t.Errorf("the states are %v", got)
	}
}

func TestAnUpgradeLooksAtTheRunningRelease(t *testing.T) {
	for _, c := range []struct {
		before, after, want string
		ready               int32
	}{
		{"{}", "{}", "existing", 3},
		{"{}", "{}", "new", 0},
		{"{clusterState: existing}", "{}", "existing", 0},
		{"{replicas: 5}", "{replicas: 3}", "existing", 5},
		{"{replicas: 3}", "{replicas: 1}", "leaves no majority", 3},
		{"{replicas: 3}", "{replicas: 1, heal: false}", "existing", 3},
	} {
		objects, live := installed(t, valuesOf(t, "open", "members: "+c.before)), map[string]map[string]any{}
		of[*apps.StatefulSet](objects)[0].Status.ReadyReplicas = c.ready
		for _, object := range objects {
			fields, err := runtime.DefaultUnstructuredConverter.ToUnstructured(object)
			check(t, err)
			named := unstructured.Unstructured{Object: fields}
			live[named.GetKind()+"/"+namespace+"/"+named.GetName()] = fields
		}
		manifests, _, err := renderWith(upgrade, valuesOf(t, "open", "members: "+c.after), live)
		got := fmt.Sprint(err)
		if err == nil {
			objects, err = decode(manifests)
			check(t, err)
			got = podsOf(objects)[0].environment["TAILWATER_INITIAL_CLUSTER_STATE"]
		}
		if !strings.Contains(got, c.want) {
			t.Errorf("%+v: got %s", c, got)
		}
	}
}

// awaitVoters waits until the cluster has exactly this many members, all of which vote and none of which is gone.
func awaitVoters(t *testing.T, api *clientv3.Client, count int, gone uint64) map[string]uint64 {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), 2*patience)
	defer cancel()
	var ids map[string]uint64
	check(t, insist(ctx, func() error {
		list, err := api.MemberList(ctx)
		if err != nil {
			return err
		}
		ids = map[string]uint64{}
		for _, member := range list.Members {
			if !member.IsLearner && member.ID != gone {
				ids[member.Name] = member.ID
			}
		}
		if len(ids) != count || len(list.Members) != count {
			return fmt.Errorf("the members are %v", list.Members)
		}
		return nil
	}))
	return ids
}

func (c *cluster) kill(pod *pod) {
	check(c.t, c.processes[pod.name].Process.Kill())
	_ = c.processes[pod.name].Wait()
}

// Nobody runs a command: the members follow the replicas up and down, and one of them loses its volume.
func TestTheMembershipFollowsThePods(t *testing.T) {
	// A member that isn't wanted is removed after 120 election timeouts.
	const quick = "{fanout: {enabled: false}, members: {extraArgs: [--heartbeat-interval=25, --election-timeout=250]}}"
	c := begin(t, installed(t, valuesOf(t, "open", quick)))
	c.start()
	api := c.client(c.nodes()[0])

	c.apply(upgraded(t, valuesOf(t, "open", quick, "members: {replicas: 5}")))
	pods := c.nodes()
	c.startPod(pods[3])
	c.startPod(pods[4])
	ids := awaitVoters(t, api, 5, 0)

	c.kill(pods[1])
	check(t, os.RemoveAll(c.volume(pods[1], "data")))
	c.startPod(pods[1])
	awaitVoters(t, api, 5, ids[pods[1].name])
	c.awaitReady(pods[1])

	c.apply(upgraded(t, valuesOf(t, "open", quick)))
	c.kill(pods[3])
	c.kill(pods[4])
	awaitVoters(t, api, 3, 0)
	c.exercise()
}
