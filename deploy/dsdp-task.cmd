@echo off
rem What dsdp-task.xml runs: docs/guides/service.md. It is expected in the virtual environment that has dsdp.
rem Fetched models are kept with the rest.
set "DSDP_HOME=%ProgramData%\dsdp"
set "HF_HOME=%DSDP_HOME%\huggingface"
:again
"%~dp0Scripts\dsdp.exe" up --unattended %* >> "%DSDP_HOME%\dsdp.log" 2>&1
if %errorlevel% equ 0 exit /b 0
rem The scheduler does not start a program again that has failed. The timeout command needs a console, and ping does not.
ping -n 6 127.0.0.1 > nul
goto again
