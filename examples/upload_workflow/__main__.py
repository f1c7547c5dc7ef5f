"""`python -m examples.upload_workflow` runs the demo."""

import sys

from examples.upload_workflow.harness.command import main

sys.exit(main())
