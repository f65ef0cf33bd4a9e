// Is compiled with virt-handler's own main file. Its collectors list their metrics before Go 1.26 has initialized all of them, and
// the program would crash on the missing ones. The tests read no metrics of KubeVirt.
package main

import (
	"reflect"
	"slices"

	"github.com/rhobs/operator-observability-toolkit/pkg/operatormetrics"
	"kubevirt.io/kubevirt/pkg/monitoring/metrics/virt-handler/domainstats"
)

func init() {
	for _, collector := range []*operatormetrics.Collector{&domainstats.Collector, &domainstats.DomainDirtyRateStatsCollector} {
		collector.Metrics = slices.DeleteFunc(collector.Metrics, func(metric operatormetrics.Metric) bool {
			return reflect.ValueOf(metric).IsNil()
		})
	}
}
