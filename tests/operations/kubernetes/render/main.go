// Render prints what Helm would install: the chart's templates with the values given, checked against its schema and its
// range of Kubernetes versions by Helm's own code. It is the part of `helm template` that needs no cluster, and takes a
// fraction of the time to build.
//
//	render RELEASE CHART NAMESPACE KUBE-VERSION [KEY=JSON]...
//
// With CLUSTER, a list of objects in JSON, templates see a cluster that has these.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"os"
	"slices"
	"strings"

	"helm.sh/helm/v4/pkg/chart/common"
	"helm.sh/helm/v4/pkg/chart/common/util"
	"helm.sh/helm/v4/pkg/chart/v2/loader"
	chartutil "helm.sh/helm/v4/pkg/chart/v2/util"
	"helm.sh/helm/v4/pkg/engine"
	"helm.sh/helm/v4/pkg/strvals"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/client-go/dynamic"
	"k8s.io/client-go/dynamic/fake"
)

// cluster answers what templates look up.
type cluster struct{ client dynamic.Interface }

func (c cluster) GetClientFor(apiVersion, kind string) (dynamic.NamespaceableResourceInterface, bool, error) {
	group, err := schema.ParseGroupVersion(apiVersion)
	return c.client.Resource(group.WithResource(strings.ToLower(kind) + "s")), kind != "Namespace", err
}

func clusterOf(text string) (engine.ClientProvider, error) {
	var given []map[string]interface{}
	if err := json.Unmarshal([]byte(text), &given); err != nil {
		return nil, err
	}
	var objects []runtime.Object
	for _, one := range given {
		objects = append(objects, &unstructured.Unstructured{Object: one})
	}
	return cluster{fake.NewSimpleDynamicClient(runtime.NewScheme(), objects...)}, nil
}

func render(release, path, namespace, kube string, sets []string) error {
	chart, err := loader.Load(path)
	if err != nil {
		return err
	}
	if err := chart.Validate(); err != nil {
		return err
	}
	version, err := common.ParseKubeVersion(kube)
	if err != nil {
		return err
	}
	if wanted := chart.Metadata.KubeVersion; wanted != "" && !chartutil.IsCompatibleRange(wanted, version.String()) {
		return fmt.Errorf("chart requires kubeVersion: %s which is incompatible with Kubernetes %s", wanted, version)
	}
	values := map[string]interface{}{}
	for _, set := range sets {
		if err := strvals.ParseJSON(set, values); err != nil {
			return fmt.Errorf("%s: %w", set, err)
		}
	}
	capabilities := *common.DefaultCapabilities
	capabilities.KubeVersion = *version
	options := common.ReleaseOptions{Name: release, Namespace: namespace, Revision: 1, IsInstall: true}
	// Checks the values against the schema, too.
	given, err := util.ToRenderValues(chart, values, options, &capabilities)
	if err != nil {
		return err
	}
	var files map[string]string
	if text := os.Getenv("CLUSTER"); text != "" {
		provider, problem := clusterOf(text)
		if problem != nil {
			return problem
		}
		files, err = engine.RenderWithClientProvider(chart, given, provider)
	} else {
		files, err = engine.Engine{Strict: true}.RenderWithContext(context.Background(), chart, given)
	}
	if err != nil {
		return err
	}
	for _, name := range slices.Sorted(maps.Keys(files)) {
		if strings.HasSuffix(name, ".yaml") && strings.TrimSpace(files[name]) != "" {
			fmt.Printf("---\n# Source: %s\n%s\n", name, files[name])
		} else if strings.HasSuffix(name, "NOTES.txt") && strings.TrimSpace(files[name]) == "" {
			return fmt.Errorf("%s says nothing", name)
		}
	}
	return nil
}

func main() {
	if len(os.Args) < 5 {
		fmt.Fprintln(os.Stderr, "usage: render RELEASE CHART NAMESPACE KUBE-VERSION [KEY=JSON]...")
		os.Exit(2)
	}
	if err := render(os.Args[1], os.Args[2], os.Args[3], os.Args[4], os.Args[5:]); err != nil {
		fmt.Fprintln(os.Stderr, "Error:", err)
		os.Exit(1)
	}
}
