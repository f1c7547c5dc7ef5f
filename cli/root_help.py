"""The output of `garbagetruck --help`. Made by tools/generate_reference.py; a test keeps it fresh."""

ROOT_HELP = """\
Usage: garbagetruck [OPTIONS] COMMAND [ARGS]...

  GarbageTruck deletes files, rows and other resources when their last lease
  is gone.

  A lease is not a lock: any number of holders can lease one resource at the
  same time.

Options:
  -V, --version         Print the version.
  --install-completion  Install completion for the current shell.
  --show-completion     Show completion for the current shell, to copy it or
                        customize the installation.
  -h, --help            Show this message and exit.

Everyday commands:
  up         Start a trial cluster on this machine.
  run        Run COMMAND with a temporary folder as its TMPDIR.
  status     Show the cluster's health, and any held-back cleanups.
  resource   Show, explain, hold, forget and import resources.
  lease      Acquire, renew, release and show leases.
  cleanup    Show, pause, retry and discard cleanups.
  erase      Delete files, objects or resources for good.
  trash      List, restore and purge the files in a root's trash.
  scan       Find files or objects that nothing refers to.
  worker     Run a handler's cleanups on this machine.
  watch      Print events as they happen, one per line.
  docs       Print a page of the manual, or list the pages.
  version    Print the version.

Commands for operators:
  init       Write the files of a production cluster.
  serve      Run one node of a cluster.
  config     Check and show a node's configuration.
  tls        Make and renew certificates of nodes, the API and clients.
  access     Make tokens, check a grants file, and show your own grant.
  namespace  Create namespaces, and set their limits and retention.
  handler    Show handlers, and confirm that their data has moved.
  session    Show and close sessions.
  member     List, add and remove the cluster's members.
  leader     Show the leader, or transfer leadership.
  snapshot   Back up the cluster, and restore it after a disaster.

Commands that test GarbageTruck itself:
  bench      Benchmark a cluster.
  chaos      Inject faults into test clusters, and check the invariants.

  Examples:
    garbagetruck up
    garbagetruck run -- python train.py
    garbagetruck resource explain uploads/42
    garbagetruck docs tutorial

  Every flag has an environment variable: GARBAGETRUCK_ENDPOINTS for a shared
  flag such as --endpoints, GARBAGETRUCK_LEASE_ACQUIRE_TTL for --ttl of `lease
  acquire`.
"""
