// With the argument `operator`, prints the objects that install KubeVirt's operator, with the images localhost/kubevirt/virt-*:1.
// Without it, prints what the operator would create for virt-controller: the CRDs, and its ServiceAccount with the roles.
package main

import (
	"encoding/json"
	"log"
	"os"

	apiextensions "k8s.io/apiextensions-apiserver/pkg/apis/apiextensions/v1"
	"kubevirt.io/kubevirt/pkg/virt-operator/resource/generate/components"
	"kubevirt.io/kubevirt/pkg/virt-operator/resource/generate/rbac"
)

const namespace = "kubevirt"

func ofOperator() []any {
	crd, err := components.NewKubeVirtCrd()
	if err != nil {
		log.Fatal(err)
	}
	// The empty strings are the images, which then follow from the repository.
	deployment := components.NewOperatorDeployment(namespace, "localhost/kubevirt", "", "1", "2", "", "",
		"", "", "", "", "", "", "", "", "", "", "", "", "", "Never")
	*deployment.Spec.Replicas = 1
	return append(rbac.GetAllOperator(namespace), crd, components.NewKubeVirtPriorityClassCR(), deployment)
}

func ofController() (objects []any) {
	for _, object := range rbac.GetAllController(namespace, false) {
		objects = append(objects, object)
	}
	for _, newCRD := range []func() (*apiextensions.CustomResourceDefinition, error){
		components.NewKubeVirtCrd,
		components.NewMigrationPolicyCrd,
		components.NewReplicaSetCrd,
		components.NewVirtualMachineBackupCrd,
		components.NewVirtualMachineBackupTrackerCrd,
		components.NewVirtualMachineCloneCrd,
		components.NewVirtualMachineClusterInstancetypeCrd,
		components.NewVirtualMachineClusterPreferenceCrd,
		components.NewVirtualMachineCrd,
		components.NewVirtualMachineExportCrd,
		components.NewVirtualMachineInstanceCrd,
		components.NewVirtualMachineInstanceMigrationCrd,
		components.NewVirtualMachineInstancetypeCrd,
		components.NewVirtualMachinePoolCrd,
		components.NewVirtualMachinePreferenceCrd,
		components.NewVirtualMachineRestoreCrd,
		components.NewVirtualMachineSnapshotContentCrd,
		components.NewVirtualMachineSnapshotCrd,
	} {
		crd, err := newCRD()
		if err != nil {
			log.Fatal(err)
		}
		objects = append(objects, crd)
	}
	return objects
}

func main() {
	objects := ofController()
	if len(os.Args) > 1 && os.Args[1] == "operator" {
		objects = ofOperator()
	}
	if err := json.NewEncoder(os.Stdout).Encode(map[string]any{"apiVersion": "v1", "kind": "List", "items": objects}); err != nil {
		log.Fatal(err)
	}
}
