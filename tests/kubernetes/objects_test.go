package kubernetes

import (
	"context"
	"fmt"
	"math/rand/v2"
	"strconv"
	"strings"
	"testing"
	"time"

	apierrors "k8s.io/apimachinery/pkg/api/errors"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/client-go/dynamic"
)

const (
	namespace = "default"
	group     = "tests.tailwater.dev"
)

var (
	definitions = schema.GroupVersionResource{
		Group: "apiextensions.k8s.io", Version: "v1", Resource: "customresourcedefinitions"}
	events = schema.GroupVersionResource{Version: "v1", Resource: "events"}
	leases = schema.GroupVersionResource{Group: "coordination.k8s.io", Version: "v1", Resource: "leases"}
	// Only kube-apiserver itself serves pods.
	pods = schema.GroupVersionResource{Version: "v1", Resource: "pods"}
)

// define creates a custom resource with the given plural name, and waits until it is served.
func define(t testing.TB, s *apiServer, plural string) schema.GroupVersionResource {
	t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	kind := strings.ToUpper(plural[:1]) + strings.TrimSuffix(plural[1:], "s")
	_, err := s.dynamic.Resource(definitions).Create(ctx, &unstructured.Unstructured{Object: map[string]any{
		"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
		"metadata": map[string]any{"name": plural + "." + group},
		"spec": map[string]any{
			"group": group, "scope": "Namespaced",
			"names": map[string]any{"plural": plural, "singular": strings.ToLower(kind), "kind": kind, "listKind": kind + "List"},
			"versions": []any{map[string]any{
				"name": "v1", "served": true, "storage": true,
				"schema": map[string]any{"openAPIV3Schema": map[string]any{
					"type": "object",
					"properties": map[string]any{"spec": map[string]any{
						"type": "object",
						"properties": map[string]any{
							"count":   map[string]any{"type": "integer"},
							"payload": map[string]any{"type": "string"},
						},
					}},
				}},
			}},
		},
	}}, meta.CreateOptions{})
	check(t, err)
	resource := schema.GroupVersionResource{Group: group, Version: "v1", Resource: plural}
	awaitServed(t, s, resource)
	return resource
}

// awaitServed waits until a server serves the resource. Servers that didn't create it learn of it through a watch.
func awaitServed(t testing.TB, s *apiServer, resource schema.GroupVersionResource) {
	t.Helper()
	eventually(t, time.Minute, func() (string, bool) {
		ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
		defer cancel()
		_, err := s.dynamic.Resource(resource).Namespace(namespace).List(ctx, meta.ListOptions{Limit: 1})
		return fmt.Sprintf("%v is served by %s: %v", resource, s.name, err), err == nil
	})
}

// in returns a client for the resource in the test namespace.
func (s *apiServer) in(resource schema.GroupVersionResource) dynamic.ResourceInterface {
	return s.dynamic.Resource(resource).Namespace(namespace)
}

// prefix returns the key prefix of a resource's objects in the store.
func prefix(resource schema.GroupVersionResource) string {
	if resource == leases || resource == events || resource == pods {
		return fmt.Sprintf("/registry/%s/%s/", resource.Resource, namespace)
	}
	return fmt.Sprintf("/registry/%s/%s/%s/", resource.Group, resource.Resource, namespace)
}

// object returns a custom object, a lease, an event or a pod with the given count. Custom objects and pods also get a
// payload of the given size.
func object(resource schema.GroupVersionResource, name string, count int64, bytes int) *unstructured.Unstructured {
	if resource == leases {
		o := lease(name)
		_ = unstructured.SetNestedField(o.Object, count, "spec", "leaseTransitions")
		return o
	}
	if resource == events {
		o := event(name)
		o.Object["count"] = count
		return o
	}
	if resource == pods {
		annotations := map[string]any{"count": strconv.FormatInt(count, 10), "payload": text(bytes)}
		return &unstructured.Unstructured{Object: map[string]any{
			"apiVersion": "v1", "kind": "Pod",
			"metadata": map[string]any{"name": name, "namespace": namespace, "annotations": annotations},
			"spec":     map[string]any{"containers": []any{map[string]any{"name": "main", "image": "never-pulled"}}},
		}}
	}
	plural := resource.Resource
	return &unstructured.Unstructured{Object: map[string]any{
		"apiVersion": resource.GroupVersion().String(), "kind": strings.ToUpper(plural[:1]) + strings.TrimSuffix(plural[1:], "s"),
		"metadata": map[string]any{"name": name, "namespace": namespace},
		"spec":     map[string]any{"count": count, "payload": text(bytes)},
	}}
}

// text returns random text, which doesn't compress well.
func text(bytes int) string {
	const letters = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789_-"
	var builder strings.Builder
	builder.Grow(bytes)
	for builder.Len() < bytes {
		for bits, i := rand.Uint64(), 0; i < 10 && builder.Len() < bytes; i++ {
			builder.WriteByte(letters[bits&63])
			bits >>= 6
		}
	}
	return builder.String()
}

// objectBytes returns a typical size for a Kubernetes object: usually a few KiB, and at most 15 KiB.
func objectBytes() int {
	return 1<<10 + rand.IntN(1<<10)*rand.IntN(14)
}

func count(o *unstructured.Unstructured) int64 {
	if o.GetKind() == "Event" {
		return o.Object["count"].(int64)
	}
	if o.GetKind() == "Pod" {
		return number64(o.GetAnnotations()["count"])
	}
	field := "count"
	if o.GetKind() == "Lease" {
		field = "leaseTransitions"
	}
	n, _, _ := unstructured.NestedInt64(o.Object, "spec", field)
	return n
}

func setCount(t testing.TB, o *unstructured.Unstructured, n int64) {
	check(t, unstructured.SetNestedField(o.Object, n, "spec", "count"))
}

// pages returns all pages of a list, and calls between after each page but the last. A nil between means that nothing
// changes during the list. In that case, a list that expires through compaction continues at the newest revision.
func pages(ctx context.Context, client dynamic.ResourceInterface, options meta.ListOptions, between func(page int)) ([]*unstructured.UnstructuredList, error) {
	var all []*unstructured.UnstructuredList
	for {
		page, err := client.List(ctx, options)
		if rest := restOf(err); rest != "" && between == nil {
			options.Continue = rest
			continue
		}
		if err != nil {
			return all, err
		}
		all = append(all, page)
		options.Continue = page.GetContinue()
		if options.Continue == "" {
			return all, nil
		}
		options.ResourceVersion, options.ResourceVersionMatch = "", ""
		if between != nil {
			between(len(all))
		}
	}
}

// restOf returns the continue token from a "resource expired" error, or "" for any other error.
func restOf(err error) string {
	if status, ok := err.(apierrors.APIStatus); ok && apierrors.IsResourceExpired(err) {
		return status.Status().Continue
	}
	return ""
}

func isGone(err error) bool { return apierrors.IsNotFound(err) }

func number64(text string) int64 {
	n, _ := strconv.ParseInt(text, 10, 64)
	return n
}
