//go:build older

package kubernetes

import (
	"time"

	"k8s.io/apiserver/pkg/registry/generic"
	genericoptions "k8s.io/apiserver/pkg/server/options"
	serverstorage "k8s.io/apiserver/pkg/server/storage"
	"k8s.io/apiserver/pkg/storage/cacher"
)

// getsFromStore is empty, because a get of this version never waits for the watch cache.
var getsFromStore []string

// checkPeriod is how often the watch cache is compared with the store: a constant of five minutes in production.
func checkPeriod() *time.Duration { return &cacher.ConsistencyCheckPeriod }

func (strategy) AllowUnconditionalUpdate() bool { return false }
func (strategy) AllowCreateOnUpdate() bool      { return false }

func optionsGetter(etcd *genericoptions.EtcdOptions, factory serverstorage.StorageFactory) generic.RESTOptionsGetter {
	return etcd.CreateRESTOptionsGetter(factory, nil)
}
