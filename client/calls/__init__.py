"""The calls that a `Truck` offers, by the API's services. They go through `connection`, and return `records`."""
