// Metrics serves the kubelets' CPU figures to autoscalers, in a cluster that has no metrics server.
package main

import (
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"log"
	"net/http"
	"os"
	"time"
)

const account, group = "/var/run/secrets/kubernetes.io/serviceaccount/", "metrics.k8s.io/v1beta1"

type object = map[string]any

type name struct {
	Name      string `json:"name"`
	Namespace string `json:"namespace"`
}

type summary struct {
	Pods []struct {
		PodRef     name
		Containers []struct {
			Name string
			CPU  struct{ UsageNanoCores *int64 }
		}
	}
}

var transport = &http.Transport{TLSClientConfig: &tls.Config{RootCAs: x509.NewCertPool()}}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func get[T any](path string) (answer T) {
	request := must(http.NewRequest("GET", "https://kubernetes.default.svc/api/v1/"+path, nil))
	request.Header.Set("Authorization", "Bearer "+string(must(os.ReadFile(account+"token"))))
	body := must(transport.RoundTrip(request)).Body
	defer body.Close()
	must(0, json.NewDecoder(body).Decode(&answer))
	return answer
}

func pods(response http.ResponseWriter, request *http.Request) {
	type pod struct {
		Metadata name
		Spec     struct{ NodeName string }
	}
	items := []object{}
	for _, wanted := range get[struct{ Items []pod }]("namespaces/" + request.PathValue("namespace") + "/pods?" + request.URL.RawQuery).Items {
		for _, found := range get[summary]("nodes/" + wanted.Spec.NodeName + "/proxy/stats/summary?only_cpu_and_memory=true").Pods {
			if found.PodRef == wanted.Metadata && len(found.Containers) == 1 && found.Containers[0].CPU.UsageNanoCores != nil {
				usage := object{"name": found.Containers[0].Name, "usage": object{"cpu": fmt.Sprint(*found.Containers[0].CPU.UsageNanoCores, "n")}}
				items = append(items, object{"metadata": found.PodRef, "timestamp": time.Now(), "window": "15s", "containers": []object{usage}})
			}
		}
	}
	send(response, object{"kind": "PodMetricsList", "apiVersion": group, "items": items})
}

func send(response http.ResponseWriter, answer object) {
	response.Header().Set("Content-Type", "application/json")
	must(0, json.NewEncoder(response).Encode(answer))
}

func main() {
	transport.TLSClientConfig.RootCAs.AppendCertsFromPEM(must(os.ReadFile(account + "ca.crt")))
	http.HandleFunc("/apis/"+group+"/namespaces/{namespace}/pods", pods)
	http.HandleFunc("/apis/"+group, func(response http.ResponseWriter, _ *http.Request) {
		resource := object{"name": "pods", "namespaced": true, "kind": "PodMetrics", "verbs": []string{"list"}}
		send(response, object{"kind": "APIResourceList", "apiVersion": "v1", "groupVersion": group, "resources": []object{resource}})
	})
	log.Fatal(http.ListenAndServeTLS(":4443", "/tls/tls.crt", "/tls/tls.key", nil))
}
