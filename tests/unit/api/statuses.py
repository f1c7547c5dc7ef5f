"""Short names for the status codes that tests of the API expect."""

import grpc

PRECONDITION = grpc.StatusCode.FAILED_PRECONDITION
NOT_FOUND = grpc.StatusCode.NOT_FOUND
