"""Builds the shell commands that `init --kubernetes` prints as the next steps.

Only the run that creates the folder prints an uncommented command that bootstraps a cluster. If the Kubernetes cluster
was lost, a later run must not lead the operator to create an empty cluster instead of restoring.
"""

from collections.abc import Iterator
from functools import partial

from garbagetruck.base.commands import shell_quote
from garbagetruck.cli.setup.kubernetes.folder import CHART, EXAMPLE, SECRETS, VALUES, KubernetesFolder
from garbagetruck.cli.setup.operator_folder import format_path_for_shell


def generate_next_step_commands(folder: KubernetesFolder) -> Iterator[str]:
    file = partial(format_path_for_shell, folder.path)
    release = folder.release
    values = folder.values
    # Use the cluster id as kubectl's field manager, so that this command cannot overwrite another cluster's Secrets.
    manager = shell_quote(folder.cluster_id)
    apply_secrets = f"kubectl apply --server-side --field-manager {manager} --filename {file(SECRETS)}"
    chart = f"{release.name} {file(CHART)} --namespace {release.namespace} --values {file(VALUES)}"
    install = f"helm install {chart} --set found=true"
    delete_pods = f"kubectl delete pod --namespace {release.namespace} --selector {release.selector}"
    apply_example = f"kubectl apply --filename {file(EXAMPLE)}"

    if folder.is_new:
        yield (
            f"# Create the cluster. The namespace {release.namespace} and the PersistentVolumeClaim for your files"
            " must exist."
        )
        yield apply_secrets
        yield install
        yield "# Start the example application."
        yield apply_example
        yield "# To check both, and to set up a backup, see `garbagetruck docs deploy/helm`."
    elif values.restoring:
        yield "# Stop all nodes. Their pods then wait for the restore."
        yield apply_secrets
        yield f"helm upgrade --install {chart}"
        yield delete_pods
    else:
        if values.incarnation == 1:
            yield "# If this cluster has never been installed, run the next line in place of `helm upgrade`:"
            yield f"#   {install} && {apply_example}"
        yield "# Give the cluster the current files."
        yield apply_secrets
        yield f"helm upgrade {chart}"
        yield (
            "# Delete the pods that are stuck in Pending, so that they get the new values. Otherwise the upgrade would"
            " wait."
        )
        yield f"{delete_pods} --field-selector status.phase=Pending --wait=false"
        if folder.has_example:
            yield "# Update the example application, if it runs."
            yield f"if kubectl get --filename {file(EXAMPLE)} > /dev/null 2>&1; then {apply_example}; fi"
