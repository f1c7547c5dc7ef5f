"""The *forecast*: what will be deleted if an operator makes a change, such as the end of a pause.

Every confirmation, of a command or in the console, shows the forecast's sentences, and works out nothing by itself.

- `fates` decides what becomes of one resource.
- `counting` finds the resources and places that the change concerns, and counts them.
- `wording` puts the counts into sentences.

Invariant: no more is deleted in its period than a forecast says, except for what its sentences say that it leaves out.
"""
