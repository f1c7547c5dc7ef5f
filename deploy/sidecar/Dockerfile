# A program that runs only while it holds a lease. See docs/operations/deploy/sidecar.md.
FROM garbagetruck:0.9.0
ENTRYPOINT ["garbagetruck", "lease", "exec", "datasets/current", "--existing", "--ttl", "30s", "--"]
CMD ["python3", "-c", "print('your program goes here')"]
