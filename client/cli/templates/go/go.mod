module APP_NAME

go 1.27
