// The site of docs/manual/outages.md on Express, for test_outage.py. Its argument is the port.
"use strict";

const { readFile, writeFile } = require("node:fs/promises");
const { basename } = require("node:path");
const express = require("express");
const { tempDir, tempFile } = require("garbagetruck-cluster");

const app = express().use(express.raw({ type: () => true }));

app.post("/upload", async (req, res) => {
  try {
    const name = await tempFile(async (file) => {
      await writeFile(file.path, req.body);
      await file.keep({ timeoutMs: 5000 });
      return basename(file.path);
    });
    res.send(name);
  } catch (error) {
    if (!["unavailable", "outcome-unknown"].includes(error.kind)) throw error;
    res.status(503).send("Please try again.");
  }
});

app.post("/preview", async (req, res) => {
  const page = await tempDir({ fallback: true }, async (work) => {
    await writeFile(`${work.path}/page.txt`, req.body);
    return readFile(`${work.path}/page.txt`, "utf8");
  });
  res.send(page.toUpperCase());
});

app.post("/unrelated", (_, res) => res.send("fine"));

const server = app.listen(Number(process.argv[2]), "127.0.0.1");
process.on("SIGTERM", () => server.close());
