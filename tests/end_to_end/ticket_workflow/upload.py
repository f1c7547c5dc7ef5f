"""The upload service: stores a customer's picture, and passes it to processing. It deletes nothing."""

import os

import garbagetruck
from tests.end_to_end.ticket_workflow.outside import messages, put_object, send, step

for request in messages("requests"):
    with garbagetruck.temp_file("s3://media/uploads/", suffix=".jpg") as upload:
        step("lease")
        put_object(upload.bucket, upload.key, request["content"].encode())
        step("write")
        ticket = upload.hand_over(os.environ["TICKET_TTL"])
        step("hand_over")
        send("uploaded", {"picture": request["picture"], "original": ticket})
        step("send")
    step("block")
