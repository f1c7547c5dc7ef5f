// The processing service: makes a picture's thumbnail, and passes both to the index. It deletes nothing.

const { tempFile, use } = require("garbagetruck-cluster");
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
      await use(message.original, async (original) => {
        step("use");
        await shrink(message.picture, original);
        await original.endTicket();
        step("end_ticket");
      });
      step("block");
    } catch (error) {
      if (error.reason !== "GONE") throw error;
      step("gone");
    }
  }
}

main();
