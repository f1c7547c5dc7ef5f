"""A Gradio app that keeps a picture, or sends it by a ticket. README.md has the command that starts it."""

import os
import shutil
import sys
from pathlib import Path

import gradio as gr
from PIL import Image

import garbagetruck

HOUR_S = 3_600


def keep(upload: str) -> str:
    with garbagetruck.temp_file(suffix=Path(upload).suffix) as copy:
        shutil.copyfile(upload, copy)
        copy.keep(timeout=5)
    return copy.path.name


def send(upload: str) -> str:
    with garbagetruck.temp_file(suffix=Path(upload).suffix) as copy:
        shutil.copyfile(upload, copy)
        return copy.hand_over("1d")


def receive(ticket: str) -> Image.Image:
    """Returns the content, not the path: Gradio would read that after the block, when the file may be gone."""
    try:
        with garbagetruck.use(ticket) as file, Image.open(file) as picture:
            content = picture.copy()
            file.end_ticket()
            return content
    except (garbagetruck.Gone, garbagetruck.InvalidArgument) as error:
        raise gr.Error("This ticket is used up, has expired, or is incomplete.") from error


with gr.Blocks(analytics_enabled=False, delete_cache=(HOUR_S, HOUR_S)) as app:
    upload = gr.Image(type="filepath", image_mode=None, label="Picture")
    gr.Button("Keep").click(keep, upload, gr.Textbox(label="Kept as"))
    gr.Button("Send").click(send, upload, ticket := gr.Textbox(label="Ticket", interactive=True))
    gr.Button("Receive").click(receive, ticket, gr.Image(format="png", label="Received"))

if __name__ == "__main__":
    if os.environ.get("GRADIO_TEMP_DIR"):
        sys.exit("Unset GRADIO_TEMP_DIR: `garbagetruck run` cleans only what Gradio writes below TMPDIR.")
    app.launch(server_name="127.0.0.1")
