# A three-node cluster. src/docs/operate/containers.md has the instructions.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: quorate
resources:
  - namespace.yaml
  - services.yaml
  - network-policy.yaml
  - statefulset.yaml
  - disruption-budget.yaml
  - backup-cronjob.yaml
  # Remove this line before you change the members of the cluster.
  - create-job.yaml
images:
  # Replace these values with the registry and tag to which you pushed the result of `make image`.
  - name: quorate
    newName: localhost/quorate
    newTag: latest
