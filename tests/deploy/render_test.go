package deploy

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	certmanager "github.com/cert-manager/cert-manager/pkg/apis/certmanager/v1"
	monitoring "github.com/prometheus-operator/prometheus-operator/pkg/apis/monitoring/v1"
	"helm.sh/helm/v4/pkg/chart/common"
	"helm.sh/helm/v4/pkg/chart/common/util"
	"helm.sh/helm/v4/pkg/chart/v2/loader"
	"helm.sh/helm/v4/pkg/engine"
	"helm.sh/helm/v4/pkg/strvals"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/serializer"
	utilyaml "k8s.io/apimachinery/pkg/util/yaml"
	"k8s.io/client-go/kubernetes/scheme"
	"sigs.k8s.io/kustomize/api/krusty"
	"sigs.k8s.io/kustomize/kyaml/filesys"
	"sigs.k8s.io/yaml"
)

const (
	root      = "../.."
	chartPath = root + "/deploy/helm/tailwater"
	namespace = "etcd"
	release   = "tailwater"
)

var upgrade = common.ReleaseOptions{Name: release, Namespace: namespace, Revision: 2, IsUpgrade: true}

// strict decodes objects into their published types and rejects unknown fields.
var strict = func() runtime.Decoder {
	known := runtime.NewScheme()
	for _, add := range []func(*runtime.Scheme) error{scheme.AddToScheme, monitoring.AddToScheme, certmanager.AddToScheme} {
		if err := add(known); err != nil {
			panic(err)
		}
	}
	return serializer.NewCodecFactory(known, serializer.EnableStrict).UniversalDeserializer()
}()

// decode returns the objects in a stream of YAML documents.
func decode(text string) ([]runtime.Object, error) {
	var objects []runtime.Object
	documents := utilyaml.NewYAMLReader(bufio.NewReader(strings.NewReader(text)))
	for {
		document, err := documents.Read()
		if errors.Is(err, io.EOF) {
			return objects, nil
		}
		if err != nil {
			return nil, err
		}
		var any map[string]any
		// Parse strictly here too, to catch duplicate keys.
		if err := yaml.UnmarshalStrict(document, &any); err != nil {
			return nil, fmt.Errorf("%w in\n%s", err, document)
		}
		if len(any) == 0 {
			continue
		}
		object, _, err := strict.Decode(document, nil, nil)
		if err != nil {
			return nil, fmt.Errorf("%w in\n%s", err, document)
		}
		objects = append(objects, object)
	}
}

// valueSets returns the chart values in values/*.yaml, keyed by name.
func valueSets(t testing.TB) map[string]map[string]any {
	t.Helper()
	sets := map[string]map[string]any{}
	for _, path := range glob(t, "values/*.yaml") {
		values, err := common.ReadValuesFile(path)
		check(t, err)
		sets[strings.TrimSuffix(filepath.Base(path), ".yaml")] = values
	}
	return sets
}

// valuesOf returns the named value set with the changes merged in.
func valuesOf(t testing.TB, name string, changes ...string) map[string]any {
	t.Helper()
	values := valueSets(t)[name]
	if values == nil {
		t.Fatalf("there is no values/%s.yaml", name)
	}
	for _, change := range changes {
		more, err := common.ReadValues([]byte(change))
		check(t, err)
		values = loader.MergeMaps(values, more)
	}
	return values
}

// render returns the manifests and the notes of a release.
func render(values map[string]any) (manifests, notes string, err error) {
	return renderAs(release, values)
}

func renderAs(release string, values map[string]any) (manifests, notes string, err error) {
	return renderWith(common.ReleaseOptions{Name: release, Namespace: namespace, Revision: 1, IsInstall: true}, values, nil)
}

// renderWith renders the chart. Its lookups find the objects in live, which is keyed by kind/namespace/name.
func renderWith(options common.ReleaseOptions, values map[string]any, live map[string]map[string]any) (manifests, notes string, err error) {
	chart, err := loader.LoadDir(chartPath)
	if err != nil {
		return "", "", err
	}
	for _, value := range strings.Fields(os.Getenv("VALUES")) {
		if err := strvals.ParseInto(value, values); err != nil {
			return "", "", err
		}
	}
	all, err := util.ToRenderValues(chart, values, options, nil)
	if err != nil {
		return "", "", err
	}
	lookup := func(_, kind, namespace, name string) map[string]any { return live[kind+"/"+namespace+"/"+name] }
	files, err := engine.Engine{Strict: true, CustomTemplateFuncs: map[string]any{"lookup": lookup}}.Render(chart, all)
	if err != nil {
		return "", "", err
	}
	var joined strings.Builder
	for _, path := range slices.Sorted(maps.Keys(files)) {
		switch {
		case strings.HasSuffix(path, "NOTES.txt"):
			notes = files[path]
		case strings.HasSuffix(path, ".yaml"):
			joined.WriteString("---\n" + files[path] + "\n")
		}
	}
	return joined.String(), notes, nil
}

// stored returns objects in the form in which renderWith looks them up.
func stored(t testing.TB, objects []runtime.Object) map[string]map[string]any {
	t.Helper()
	live := map[string]map[string]any{}
	for _, object := range objects {
		fields, err := runtime.DefaultUnstructuredConverter.ToUnstructured(object)
		check(t, err)
		live[fmt.Sprint(fields["kind"], "/", namespace, "/", object.(meta.Object).GetName())] = fields
	}
	return live
}

// installed returns the objects of a release.
func installed(t testing.TB, values map[string]any) []runtime.Object {
	t.Helper()
	manifests, _, err := render(values)
	check(t, err)
	objects, err := decode(manifests)
	check(t, err)
	return objects
}

// upgraded returns the objects of a release after an upgrade.
func upgraded(t testing.TB, values map[string]any) []runtime.Object {
	t.Helper()
	manifests, _, err := renderWith(upgrade, values, nil)
	check(t, err)
	objects, err := decode(manifests)
	check(t, err)
	return objects
}

// kustomized returns the objects that kustomize builds from a directory.
func kustomized(t testing.TB, path string) []runtime.Object {
	t.Helper()
	built, err := krusty.MakeKustomizer(krusty.MakeDefaultOptions()).Run(filesys.MakeFsOnDisk(), path)
	check(t, err)
	text, err := built.AsYaml()
	check(t, err)
	objects, err := decode(string(text))
	check(t, err)
	return objects
}

// every returns all sets of objects that deploy/ produces, keyed by their source.
func every(t testing.TB) map[string][]runtime.Object {
	t.Helper()
	sets := map[string][]runtime.Object{}
	for name, values := range valueSets(t) {
		sets["chart with "+name] = installed(t, values)
	}
	for _, path := range glob(t, root+"/deploy/kustomize/overlays/*") {
		sets["kustomize "+filepath.Base(path)] = kustomized(t, path)
	}
	pod, err := decode(read(t, root+"/deploy/kubeadm/static-pod.yaml"))
	check(t, err)
	sets["kubeadm's static pod"] = pod
	return sets
}

// of returns the objects of one type.
func of[T runtime.Object](objects []runtime.Object) []T {
	var found []T
	for _, object := range objects {
		if one, ok := object.(T); ok {
			found = append(found, one)
		}
	}
	return found
}
