"""The calls that a `Truck` offers, grouped by the API's gRPC services.

The calls are sent through the `connection` package, and return the types of the `records` package.
"""
