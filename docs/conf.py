import sys
from pathlib import Path

import dectool

sys.path.insert(0, str(Path(__file__).parent / "_ext"))

project = "dectool"
author = "the dectool authors"
copyright = author
version = release = dectool.__version__

extensions = [
    "gpu_results",
    "myst_nb",
    "options",
    "patches",
    "moved_pages",
    "plain_markdown",
    "search_words",
    "sphinx.ext.autodoc",
    "sphinx.ext.mathjax",
    "sphinx.ext.napoleon",
    "sphinx.ext.viewcode",
    "sphinx-mathjax-offline",
    "sphinx_gallery.gen_gallery",
    "reference",
]
# The gallery offers its scripts as notebooks too.
exclude_patterns = ["_build", "_ext", "gallery/*.ipynb", "notebooks/README.md"]

myst_enable_extensions = ["dollarmath"]
myst_heading_anchors = 3
# make notebooks stores the outputs.
nb_execution_mode = "off"
nb_render_markdown_format = "myst"  # proofs have formulas and tables

autodoc_default_options = {
    "members": True,
    "member-order": "bysource",
    "show-inheritance": True,
}
default_role = "py:obj"
toc_object_entries_show_parents = "hide"
autodoc_typehints = "description"
autodoc_typehints_description_target = "documented_params"
# Defaults and aliases stay as the source spells them.
autodoc_preserve_defaults = True
autodoc_type_aliases = {name: name for name in ("ArrayLike", "DTypeLike")}
python_use_unqualified_type_names = True
napoleon_numpy_docstring = False
napoleon_use_ivar = True

sphinx_gallery_conf = {
    "examples_dirs": "../examples/gallery",
    "gallery_dirs": "gallery",
    "filename_pattern": r"\.py$",
    "backreferences_dir": "gallery/uses",
    "doc_module": ("dectool",),
    "abort_on_example_error": True,
    "capture_repr": (),
    # A picture depends on all of dectool, not on its script alone.
    "run_stale_examples": True,
    "download_all_examples": False,
    "image_srcset": ["2x"],
    "min_reported_time": 3600,
    "write_computation_times": False,
    "show_memory": False,
    "show_signature": False,
}

html_theme = "pydata_sphinx_theme"
html_title = "dectool"
html_static_path = ["_static"]
html_css_files = ["manual.css"]
html_show_sourcelink = False
html_theme_options = {"show_toc_level": 2, "navigation_with_keys": False, "navbar_center": []}
templates_path = ["_templates"]
html_sidebars = {"**": ["menu.html"]}
