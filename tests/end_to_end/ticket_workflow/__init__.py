"""The paper's workflow on a bucket: upload, processing and index pass tickets through queues."""
