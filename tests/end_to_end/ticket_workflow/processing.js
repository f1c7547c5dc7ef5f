// The processing service: makes a picture's thumbnail, and passes both to the index. It deletes nothing.

const { takeOver, tempFile } = require("garbagetruck-cluster");
const { getObject, messages, putObject, send, step } = require("./outside.js");

async function shrink(picture, original) {
  await tempFile("s3://media/thumbnails/", { suffix: ".jpg" }, async (thumbnail) => {
    step("lease");
    await putObject(thumbnail.bucket, thumbnail.key, `small ${await getObject(original.bucket, original.key)}`);
    step("write");
    const message = { picture, thumbnail: await thumbnail.handOver(process.env.TICKET_TTL) };
    step("hand_over");
    message.original = await original.handOver(process.env.TICKET_TTL);
    step("second hand_over");
    send("processed", message);
    step("send");
  });
  step("inner block");
}

async function main() {
  for (const message of messages("uploaded")) {
    try {
      await takeOver(message.original, async (original) => {
        step("take_over");
        await shrink(message.picture, original);
      });
      step("block");
    } catch (error) {
      if (error.reason !== "GONE") throw error;
      step("gone");
    }
  }
}

main();
