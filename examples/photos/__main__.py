"""`python -m examples.photos` runs the example."""

import sys

from examples.photos.harness.command import main

sys.exit(main())
