"""`python -m quorate worker MODULE`"""

from ._command import main

if __name__ == "__main__":
    main()
