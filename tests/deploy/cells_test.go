package deploy

import (
	"context"
	"path/filepath"
	"strings"
	"testing"

	monitoring "github.com/prometheus-operator/prometheus-operator/pkg/apis/monitoring/v1"
	"helm.sh/helm/v4/pkg/chart/common"
	"helm.sh/helm/v4/pkg/chart/v2/loader"
	"k8s.io/apimachinery/pkg/runtime"
	"sigs.k8s.io/yaml"
)

// layout returns the objects of all releases of a layout in deploy/helm/cells. Each has one member, to save processes.
func layout(t *testing.T, name, access string) []runtime.Object {
	small, err := common.ReadValues([]byte(`{members: {replicas: 1}, fanout: {replicas: 1}, gateway: {replicas: 1},
networkPolicy: {enabled: true, clients: [{podSelector: {}}]}, monitoring: {prometheusRule: {enabled: true}}}`))
	check(t, err)
	var objects []runtime.Object
	for _, path := range glob(t, root+"/deploy/helm/cells/"+name+"/*.yaml") {
		values, err := common.ReadValuesFile(path)
		check(t, err)
		manifests, _, err := renderAs(strings.TrimSuffix(filepath.Base(path), ".yaml"), loader.MergeMaps(loader.MergeMaps(values, small), valuesOf(t, access)))
		check(t, err)
		more, err := decode(manifests)
		check(t, err)
		objects = append(objects, more...)
	}
	return objects
}

// The jobs of each layout must join its releases. The gateway must then serve events while the home is gone.
func TestTheLayoutsOfCellsServe(t *testing.T) {
	for name, access := range map[string]string{"two": "tls", "four": "open"} {
		t.Run(name, func(t *testing.T) {
			objects := layout(t, name, access)
			c := begin(t, objects)
			checkVolumes(t, objects, c.pods)
			text, err := yaml.Marshal(of[*monitoring.PrometheusRule](objects)[0].Spec)
			check(t, err)
			if all := rules(t, string(text)); all[len(all)-1].Alert != "TailwaterCellAway" || !strings.Contains(string(text), "64000") {
				t.Error("the alerts don't know of cells")
			}
			c.start()
			for _, pod := range c.pods {
				if pod.labels["app.kubernetes.io/component"] == "cell" {
					c.run(pod)
				}
			}
			c.exercise()
			for _, pod := range c.pods {
				if pod.name == "main-tailwater-test" {
					c.run(pod)
				}
			}
			for _, pod := range append(c.only("main-tailwater"), c.only("main-tailwater-fanout")...) {
				check(t, c.processes[pod.name].Process.Kill())
			}
			gateway := c.only("main-tailwater-gateway")[0]
			ctx, cancel := context.WithTimeout(context.Background(), patience)
			defer cancel()
			_, err = c.client(gateway).Put(ctx, "/registry/events/a", "")
			check(t, err)
			c.awaitReady(gateway)
		})
	}
}

// The weaker order raises the format level, which an upgrade alone must not do.
func TestTheLayoutsChooseTheWeakerOrderOnlyAtTheInstall(t *testing.T) {
	for _, path := range glob(t, root+"/deploy/helm/cells/*/*.yaml") {
		name := strings.TrimSuffix(filepath.Base(path), ".yaml")
		for _, isInstall := range []bool{true, false} {
			values, err := common.ReadValuesFile(path)
			check(t, err)
			options := common.ReleaseOptions{Name: name, Namespace: namespace, Revision: 1, IsInstall: isInstall, IsUpgrade: !isInstall}
			manifests, _, err := renderWith(options, loader.MergeMaps(values, valuesOf(t, "open")), nil)
			check(t, err)
			if chooses := strings.Contains(manifests, "- per-node"); chooses != (isInstall && name != "main") {
				t.Errorf("%s: install is %v, and choosing the order is %v", path, isInstall, chooses)
			}
		}
	}
}

func TestEachCellHasItsFolderInTheArchive(t *testing.T) {
	for name, wanted := range map[string]string{"main": `"--archive=s3://b/p"`, "events": `"--archive=s3://b/p/cells/events"`} {
		values, err := common.ReadValuesFile(root + "/deploy/helm/cells/two/" + name + ".yaml")
		check(t, err)
		values["archive"] = map[string]any{"url": "s3://b/p", "credentialsSecret": "s3", "keySecret": "key"}
		manifests, _, err := renderAs(name, loader.MergeMaps(values, valuesOf(t, "tls")))
		check(t, err)
		if count := strings.Count(manifests, wanted); count == 0 || count != strings.Count(manifests, "--archive=") {
			t.Errorf("some nodes of %s lack %s", name, wanted)
		}
	}
}
