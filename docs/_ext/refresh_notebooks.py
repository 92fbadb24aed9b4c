"""Execute notebooks, one at a time, and store their outputs in them."""

from __future__ import annotations

import argparse
import base64
from pathlib import Path

import nbformat
from nbclient import NotebookClient
from nbformat import NotebookNode

from docs._ext.stored import DIGEST, digest_code, shrink_png

FOLDER = Path(__file__).resolve().parents[2] / "notebooks"


def digest_cells(notebook: NotebookNode) -> str:
    """Return the digest of a notebook's code."""
    return digest_code(cell.source for cell in notebook.cells if cell.cell_type == "code")


def clean_outputs(outputs: list[NotebookNode]) -> list[NotebookNode]:
    """Shrink images, and remove what depends on timing: progress bars and the splitting of text."""
    kept: list[NotebookNode] = []
    for output in outputs:
        if output.output_type == "stream":
            if kept and kept[-1].get("name") == output.name:
                output.text = kept.pop().text + output.text
        elif not any(output.data.values()):  # a finished progress bar
            continue
        elif "image/png" in output.data:
            image = shrink_png(base64.b64decode(output.data["image/png"]))
            output.data["image/png"] = base64.b64encode(image).decode()
        kept.append(output)
    return kept


def refresh(path: Path) -> None:
    """Replace the outputs of a notebook. If a cell raises, the file stays as it is."""
    notebook = nbformat.read(path, as_version=4)
    NotebookClient(notebook, kernel_name="python3", record_timing=False).execute()
    for cell in notebook.cells:
        if cell.cell_type == "code":
            cell.outputs = clean_outputs(cell.outputs)
    notebook.metadata = {
        DIGEST: digest_cells(notebook),
        "kernelspec": {"display_name": "Python 3", "language": "python", "name": "python3"},
        "language_info": {"name": "python"},
    }
    path.write_text(nbformat.writes(notebook) + "\n", encoding="utf-8", newline="\n")


def main() -> None:
    """Refresh the notebooks that the command line names."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", help="such as first_steps; by default, all notebooks")
    names = [Path(name).stem for name in parser.parse_args().names]
    paths = {path.stem: path for path in sorted(FOLDER.glob("*.ipynb"))}
    for name in names:
        if name not in paths:
            parser.error(f"no notebook is named {name!r}; choose from {', '.join(paths)}")
    for name in names or paths:
        print(name, flush=True)
        refresh(paths[name])


if __name__ == "__main__":
    main()
