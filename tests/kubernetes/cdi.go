// Prints the objects that install CDI's operator, with the images localhost/cdi-*:1.
package main

import (
	"encoding/json"
	"log"
	"os"

	"kubevirt.io/containerized-data-importer/pkg/operator/resources/namespaced"
	"kubevirt.io/containerized-data-importer/pkg/operator/resources/operator"
)

func image(name string) string { return "localhost/cdi-" + name + ":1" }

func main() {
	objects, err := operator.CreateOperatorResourceGroup("everything", &operator.FactoryArgs{
		Image: image("operator"),
		NamespacedArgs: namespaced.FactoryArgs{
			Namespace:              "cdi",
			OperatorVersion:        "1",
			DeployClusterResources: "true",
			Verbosity:              "1",
			PullPolicy:             "Never",
			APIServerImage:         image("apiserver"),
			ClonerImage:            image("cloner"),
			ControllerImage:        image("controller"),
			ImporterImage:          image("importer"),
			OvirtPopulatorImage:    image("importer"),
			UploadProxyImage:       image("uploadproxy"),
			UploadServerImage:      image("uploadserver"),
		},
	})
	if err != nil {
		log.Fatal(err)
	}
	if err := json.NewEncoder(os.Stdout).Encode(map[string]any{"apiVersion": "v1", "kind": "List", "items": objects}); err != nil {
		log.Fatal(err)
	}
}
